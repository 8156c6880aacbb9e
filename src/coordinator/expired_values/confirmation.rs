//! Keeps the expired values that another node may have extended.
//!
//! A region or the minority side of a network partition acknowledges an extension by itself, so a majority of the home
//! nodes proves nothing. Instead, every node either responds or counts as *absent*.
//!
//! # Contract
//! - Every home node that is not absent confirms that its own copy is [disposable](crate::domain::object::disposal).
//! - If the absent nodes could acknowledge a write, only values from after the last contact with them are disposable.
//!   That is the last contact of any other node, because repair relays values around a broken link.
//! - A node does not save its contacts, so its start counts as a contact with every node.
//! - A node that may have lost writes keeps its older values too, because it may have lost their extensions.
//! - Nothing is deleted if a response is missing.

use crate::coordinator::Coordinator;
use crate::coordinator::request::placement::homes;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::object::disposal::DisposalBounds;
use crate::dynamo::message::disposal::Request;
use crate::dynamo::message::transaction::{decode, encode};
use crate::dynamo::standing::Standing;
use crate::membership::view::{Node, View};
use crate::replica::gc::expired::ExpiredCopy;
use crate::runtime::env::spawn_blocking;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;

impl Coordinator {
    /// Records the contacts since the last call as if they happened now.
    pub(super) fn note_contacts(&self) {
        let (view, clock) = (self.view(), &self.replica.clock);
        let mut contacts = self.last_contacts.lock();
        let links = view.nodes.iter().filter_map(|node| Some((node.tag, node.link.as_ref()?)));
        let unchanged: Vec<_> = links
            .map(|(tag, link)| (tag, if link.take_contact() { None } else { contacts.get(&tag).copied() }))
            .collect();
        let now = clock.last().max(Hlc::from_ms(clock.now_ms() + clock.drift_ms_max()));
        // A contact that a wrong clock has put in the future would protect every new value.
        let is_valid = |last: &Hlc| *last <= now || !clock.time.is_certain();
        *contacts = unchanged.into_iter().map(|(tag, last)| (tag, last.filter(is_valid).unwrap_or(now))).collect();
    }

    fn own_last_contact(&self, absent: &[NodeTag]) -> Option<Hlc> {
        self.note_contacts();
        let contacts = self.last_contacts.lock();
        absent.iter().try_fold(Hlc(0), |last, node| Some(last.max(*contacts.get(node)?)))
    }

    /// The last contact between the absent nodes and the others, or `None` if one of the others does not respond.
    pub(super) async fn last_contact_with(&self, view: &View, absent: &[NodeTag]) -> Option<Hlc> {
        let mut calls = Vec::new();
        for (_, node) in present(view, absent) {
            calls.push(self.ask_about_disposal::<Hlc>(node, Request::LastContact(absent.to_vec())));
        }
        join_all(calls).await.into_iter().try_fold(Hlc(0), |last, contact| Some(last.max(contact?)))
    }

    /// Returns the copies and fields that all present home nodes find disposable, or with `asks_all`, all present nodes.
    /// `retry` gets the other copies.
    pub(super) async fn confirm_disposal(
        &self,
        copies: Vec<ExpiredCopy>,
        bounds: DisposalBounds,
        (absent, asks_all): (&[NodeTag], bool),
        retry: impl Fn(&ExpiredCopy),
    ) -> Vec<ExpiredCopy> {
        let (view, mut asked, mut calls) = (self.view(), Vec::new(), Vec::new());
        for (index, node) in present(&view, absent) {
            let is_home = |at: &usize| homes(&view, &copies[*at].key, u8::MAX).any(|home| usize::from(home) == index);
            let positions: Vec<usize> = (0..copies.len()).filter(|at| asks_all || is_home(at)).collect();
            if !positions.is_empty() {
                let keys = positions.iter().map(|at| (copies[*at].key.clone(), copies[*at].fields.clone())).collect();
                calls.push(self.ask_about_disposal::<Vec<Vec<bool>>>(node, Request::Confirm(bounds, keys)));
                asked.push(positions);
            }
        }
        let responses = join_all(calls).await;
        let mut verdicts: Vec<Vec<bool>> = copies.iter().map(|copy| vec![true; copy.fields.len().max(1)]).collect();
        for (positions, response) in asked.into_iter().zip(responses) {
            let mut lists = response.into_iter().flatten();
            for at in positions {
                let mut flags = lists.next().into_iter().flatten();
                verdicts[at].iter_mut().for_each(|verdict| *verdict &= flags.next() == Some(true));
            }
        }
        let confirmed = |(mut copy, verdicts): (ExpiredCopy, Vec<bool>)| {
            if verdicts.contains(&false) {
                retry(&copy);
            }
            let mut flags = verdicts.iter();
            copy.fields.retain(|_| flags.next() == Some(&true));
            verdicts.contains(&true).then_some(copy)
        };
        copies.into_iter().zip(verdicts).filter_map(confirmed).collect()
    }

    async fn ask_about_disposal<T: DeserializeOwned>(&self, node: &Node, request: Request) -> Option<T> {
        match &node.link {
            None => decode(&self.serve_disposal(request).await?),
            Some(link) => decode(&link.ask(request.body(), self.peers.request_timeout()).await.ok()?),
        }
    }

    /// Returns the encoded response to a request.
    pub(in crate::coordinator) async fn serve_disposal(&self, request: Request) -> Option<Vec<u8>> {
        match request {
            Request::LastContact(absent) => Some(encode(&self.own_last_contact(&absent)?)),
            Request::Confirm(mut bounds, keys) => {
                if self.may_lack_writes() {
                    bounds.last_contact = bounds.last_contact.max(self.own_last_contact(&absent_nodes(&self.view()))?);
                }
                let (replica, participant) = (self.replica.clone(), self.participant.clone());
                let confirm = move || {
                    let verdicts = keys.iter().map(|(key, fields)| {
                        // The transaction that holds the lock may have extended the value in time.
                        let is_free = !participant.is_locked_in_any_region(key);
                        is_free.then(|| replica.disposable(key, fields, bounds)).flatten().unwrap_or_default()
                    });
                    encode(&Vec::from_iter(verdicts))
                };
                spawn_blocking(confirm).await.ok()
            }
        }
    }
}

/// The nodes that cannot be asked, because they are unreachable or their disk hangs.
pub(super) fn absent_nodes(view: &View) -> Vec<NodeTag> {
    let is_absent =
        |node: &&Node| !node.is_dead && (!node.standing().is_heard() || node.standing() == Standing::Stalled);
    view.nodes.iter().filter(is_absent).map(|node| node.tag).collect()
}

/// The nodes that have to respond, with their indexes.
fn present<'a>(view: &'a View, absent: &[NodeTag]) -> Vec<(usize, &'a Node)> {
    view.nodes.iter().enumerate().filter(|(_, node)| !node.is_dead && !absent.contains(&node.tag)).collect()
}
