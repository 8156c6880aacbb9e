//! Fault injection for ring changes: breaks their rules on purpose, to check that the simulation detects it.

pub(super) mod read_ahead;

use super::change_state::Changes;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::desired_state::DesiredState;
use crate::domain::ring_config::{Configuration, Phase};
use crate::dynamo::gossip::change::Waiting;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::change::{ChangeReport, Progress};

/// Whether the next configuration holds as soon as somebody proposes it.
pub(super) fn skips_votes() -> bool {
    is_broken(Mutation::ChangeWithoutVote)
}

/// Whether a dead member is listened to.
pub(super) fn listens_to_the_dead() -> bool {
    is_broken(Mutation::DeadMayReturn)
}

/// What is wished for once another member's state was taken in.
pub(super) fn merged_desired_state(known: &DesiredState, merged: DesiredState) -> DesiredState {
    if is_broken(Mutation::DropDesiredState) { known.clone() } else { merged }
}

/// Whether a change can be cancelled though reads go by the new ring. Then it is the old one that is wished for.
pub(super) fn cancels_late(configuration: &Configuration) -> Option<Configuration> {
    let old = configuration.other.clone().filter(|_| configuration.phase == Phase::Switched)?;
    is_broken(Mutation::CancelLate).then(|| Configuration { ring: old, ..configuration.clone() })
}

/// What follows a configuration.
pub(super) fn due(state: &ClusterState, due: Result<Configuration, Waiting>) -> Result<Configuration, Waiting> {
    let known = state.configuration();
    let Some(before) = cancels_late(&known) else { return due };
    let wanted = before.ring.with(&state.desired_state, &known.removed, None);
    if wanted != before.ring {
        return due;
    }
    Ok(Configuration { phase: Phase::Stable, ring: before.ring, other: None, ..known.successor() })
}

/// What the members are held to have said, and who is declared dead whatever is lost with it.
pub(super) fn facts(changes: &mut Changes, state: &ClusterState) {
    let configuration = state.configuration();
    if is_broken(Mutation::TwoDeadAtOnce) {
        changes.forced.extend(state.members.keys().filter(|id| state.desired_state.is_dead(id)));
    }
    if is_broken(Mutation::StableBeforeAllKnow) && configuration.phase == Phase::Switched {
        let progress = Progress { version: configuration.version, knows: true, ..Progress::default() };
        let report = ChangeReport { digest: configuration.digest(), progress };
        changes.reports.extend(state.members.keys().map(|id| (*id, report.clone())));
    }
}
