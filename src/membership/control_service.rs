//! Handles the control messages of other nodes: joins, state comparisons, pings and clock readings.

use crate::domain::causality::NodeId;
use crate::dynamo::message::control::{Control, JoinRequest, Patched, Refusal};
use crate::membership::driver::Driver;
use crate::membership::{Command, Membership, Responder, broadcast};
use crate::replica::clock::wall_ms;
use crate::runtime::env::spawn;
use std::sync::atomic::Ordering;

/// Responds to a request with a refusal. One-way messages get no response.
pub(super) fn answer_refused(message: &Control, answer: Responder, refusal: Refusal) {
    match message {
        Control::Join(_) | Control::TakePlace(_) => answer(Control::JoinResponse(Err(refusal)).encode()),
        Control::Swim(_) | Control::Progress(_) => {}
        _ => answer(Control::Refused(refusal).encode()),
    }
}

impl Membership {
    /// Handles a control message from another node without blocking. `answer` is called at most once, possibly after
    /// this returns, and never for one-way messages.
    pub fn handle(&self, from: NodeId, message: Control, answer: Responder) {
        match message {
            Control::Ping => return answer(Control::Pong.encode()),
            Control::Disk(state) => return answer(self.heard_disk(from, state).encode()),
            Control::AskOutage => return answer(self.outage_response().encode()),
            Control::Heartbeat => {
                let view = self.view();
                let unheard = view.nodes.iter().filter(|node| !node.standing().is_heard()).map(|node| node.tag);
                return answer(Control::Unheard(unheard.collect()).encode());
            }
            // Bypass the queue, because a delay would distort the clock reading.
            Control::Time => return answer(Control::TimeIs(wall_ms(), self.clock.time.settled_ms()).encode()),
            _ => {}
        }
        let command = Command::Message { from, message, answer };
        if let Err(error) = self.commands.try_send(command) {
            self.messages_dropped.fetch_add(1, Ordering::Relaxed);
            if let Command::Message { message, answer, .. } = error.into_inner() {
                answer_refused(&message, answer, Refusal::Busy);
            }
        }
    }
}

impl Driver {
    pub(super) async fn message(&mut self, from: NodeId, message: Control, answer: Responder) {
        self.notice(from);
        if let Control::Join(_) | Control::TakePlace(_) = message {
            // An admitted node receives this node's address, so update that first.
            self.locate().await;
        }
        if let Control::Invite(from) = message {
            return self.invited(from, answer);
        }
        if let Control::Patched(patched) = message {
            return self.patched(from, &patched, answer).await;
        }
        let Some(state) = &self.state else {
            return match message {
                Control::Survey => answer(Control::Holding((self.hooks.holds_data)()).encode()),
                other => answer_refused(&other, answer, Refusal::NoClusterYet),
            };
        };
        let reply = match message {
            Control::Join(request) => return self.asked_to_join(from, request, answer).await,
            Control::TakePlace(request) => return self.asked_for_place(from, request, answer).await,
            Control::Swim(packet) => {
                if state.members.contains_key(&from) {
                    let effects = self.detector.handle_data(&packet);
                    self.effect(effects);
                }
                return;
            }
            Control::Digest(theirs) if theirs.cluster_id != state.cluster_id => {
                Control::Refused(Refusal::OtherCluster { ours: state.cluster_id, theirs: theirs.cluster_id })
            }
            Control::Digest(theirs) if Some(theirs) == self.summary => {
                self.resets.note_aware(self.resets.digest(), &[from.tag()]);
                Control::Same
            }
            Control::Digest(_) | Control::Pull => Control::State(state.encode()),
            Control::SetState(bytes) => match self.merge(Some(from), &bytes).await {
                Ok(()) => self.summary.map_or(Control::Same, Control::Taken),
                Err(refusal) => {
                    self.mention(&refusal);
                    Control::Refused(refusal)
                }
            },
            Control::Survey => Control::Holding((self.hooks.holds_data)()),
            Control::Leaving(incarnation) => {
                if let Some(peer) = self.peers.get(&from) {
                    peer.health.leaves(incarnation);
                }
                Control::Same
            }
            Control::Progress(report) => return self.heard_progress(from, report),
            Control::Vote(request) => match self.vote(&request).await {
                Ok(voted) => Control::Voted(voted),
                Err(refusal) => Control::Refused(refusal),
            },
            Control::IsLatest(version, digest) => Control::Latest(self.is_latest(version, digest)),
            Control::Reach(databases) => Control::Reached((self.hooks.reached)(databases)),
            other => Control::Refused(Refusal::Malformed(format!(
                "received a response where a request was expected: {}",
                name(&other)
            ))),
        };
        answer(reply.encode());
    }

    /// Handles a request that was encoded as a patch against the cluster state. If the sender used a different state,
    /// asks for the full request.
    async fn patched(&mut self, from: NodeId, patched: &Patched, answer: Responder) {
        let known = self.encoded();
        if known.is_empty() || Patched::digest(&known) != patched.known {
            return answer(Control::Pull.encode());
        }
        match patched.message(&known) {
            // A patch never contains another patch, so the recursion ends.
            Ok(message) => Box::pin(self.message(from, message, answer)).await,
            Err(error) => answer(Control::Refused(Refusal::Malformed(error.to_string())).encode()),
        }
    }

    /// A node that sent a message is probably reachable, so a link that is backing off reconnects now.
    fn notice(&self, from: NodeId) {
        if let Some(peer) = self.peers.get(&from).filter(|peer| !peer.health.is_link_up()) {
            peer.link.retry_now();
        }
    }

    /// Admits a returning node immediately. For a new node, first asks the others whether they hold data.
    async fn asked_to_join(&mut self, from: NodeId, request: JoinRequest, answer: Responder) {
        let Some(state) = &self.state else {
            return answer(Control::JoinResponse(Err(Refusal::NoClusterYet)).encode());
        };
        let holds_data = (self.hooks.holds_data)();
        let tried = if from == request.id {
            state.clone().admit(&request, holds_data)
        } else {
            Err(Refusal::Malformed("the request claims to come from another node".to_owned()))
        };
        match tried {
            Err(refusal) => answer(Control::JoinResponse(Err(refusal)).encode()),
            Ok(_) if state.is_stranger(&request) => {
                let others = self.peers.iter().cloned().collect();
                spawn(broadcast::survey(others, request, answer, self.membership.clone()));
            }
            Ok(_) => {
                let outcome = self.admit(&request, holds_data).await;
                answer(Control::JoinResponse(outcome).encode());
            }
        }
    }
}

fn name(message: &Control) -> &'static str {
    match message {
        Control::JoinResponse(_) => "join answer",
        Control::Same => "same",
        Control::State(_) => "state",
        Control::Taken(_) => "taken",
        Control::Pong => "pong",
        Control::TimeIs(..) => "clock",
        Control::Holding(_) => "holding",
        Control::Refused(_) => "refused",
        Control::Reached(_) => "reached",
        Control::Voted(_) => "voted",
        Control::Latest(_) => "latest",
        Control::Invited(_) => "invited",
        _ => "request",
    }
}
