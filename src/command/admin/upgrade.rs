//! Confirms an upgrade, automatically or with `DYN.CONFIRMUPGRADE`. Until then, any node can return to the previous
//! release.
//!
//! 1. Every node must report that it runs this release. Unless an operator confirms, none may postpone the upgrade.
//! 2. The shared register [`FORMAT_LEVEL`] makes each node raise the format of its directory, so that the previous
//!    release refuses it.
//! 3. Once every node reports that it has done so, [`CONFIRMED_LEVEL`] allows the new formats. With only one register, a
//!    node could receive new data before it has raised its format.
//!
//! Any node finishes a confirmation that has reached the second step. A new cluster takes the same steps, and the nodes
//! that join it inherit the registers.
//!
//! # Waits
//! Each question to the nodes takes at most the request timeout. The third step asks again for about two seconds.

use crate::command::step::Step;
use crate::command::{CommandContext, Server, failure};
use crate::coordinator::Coordinator;
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::message::status::{StatusRequest, UpgradeStage};
use crate::membership::NotDone;
use crate::membership::view::Node;
use crate::peer::handshake::{Level, PROTOCOL_LEVEL};
use bytes::Bytes;
use std::time::Duration;

/// The register with the protocol level whose directory format every node has to adopt.
pub const FORMAT_LEVEL: &str = "format-level";

/// The register with the protocol level that every node has reached for good.
pub const CONFIRMED_LEVEL: &str = "protocol-level";

/// The pauses between the polls double from 2 ms, so they add up to two seconds.
const POLLS_MAX: u32 = 10;

/// The level in one of the two registers.
pub fn level_in(registers: &Registers, name: &str) -> Level {
    Level(registers.get(name).and_then(|level| level.parse().ok()).unwrap_or(0))
}

fn is_recorded(coordinator: &Coordinator, name: &str) -> bool {
    level_in(&coordinator.registers.get(), name) >= PROTOCOL_LEVEL
}

/// This node's response to [`StatusRequest::Upgrade`].
pub fn stage(server: &Server) -> UpgradeStage {
    let coordinator = &server.coordinator;
    match (is_recorded(coordinator, FORMAT_LEVEL), server.config.load().auto_confirm_upgrade) {
        (true, _) if coordinator.membership().has_raised_format() => UpgradeStage::Raised,
        (false, false) => UpgradeStage::Postponed,
        _ => UpgradeStage::Willing,
    }
}

/// `DYN.CONFIRMUPGRADE`
pub fn confirm_now(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        let confirmed = confirm(&coordinator, UpgradeStage::Postponed).await;
        let not_done = |why: String| match is_recorded(&coordinator, FORMAT_LEVEL) {
            true => NotDone::NotEverywhere(format!("it cannot be undone, and the nodes keep trying, but {why}")),
            false => NotDone::NothingChanged(why),
        };
        failure::of_all_nodes(confirmed.map_err(not_done), "confirmation", "confirmed")
    }))
}

/// Confirms the upgrade if all nodes are willing.
pub async fn confirm_if_due(server: &Server) {
    if stage(server) >= UpgradeStage::Willing
        && server.coordinator.membership().is_formed()
        && let Err(why) = confirm(&server.coordinator, UpgradeStage::Willing).await
    {
        tracing::debug!("the upgrade is not confirmed yet: {why}");
    }
}

/// Takes the remaining steps. The first one requires that every node has reached the stage `needed`.
async fn confirm(coordinator: &Coordinator, needed: UpgradeStage) -> Result<(), String> {
    if is_recorded(coordinator, CONFIRMED_LEVEL) {
        return Ok(());
    }
    if !is_recorded(coordinator, FORMAT_LEVEL) {
        if let Some(node) = node_before(coordinator, needed).await? {
            return Err(format!("the node at {node} has auto-confirm-upgrade no"));
        }
        record(coordinator, FORMAT_LEVEL).await?;
    }
    let mut polls = 0;
    while let Some(node) = node_before(coordinator, UpgradeStage::Raised).await? {
        polls += 1;
        if polls > POLLS_MAX {
            return Err(format!("the node at {node} has not raised the format of its directory; check its disk"));
        }
        tokio::time::sleep(Duration::from_millis(1 << polls)).await;
    }
    record(coordinator, CONFIRMED_LEVEL).await
}

/// The address of a node that has not reached a stage. Every node has to respond, because one that is down may be on its
/// way back to the previous release.
async fn node_before(coordinator: &Coordinator, stage: UpgradeStage) -> Result<Option<String>, String> {
    if let Some(node) = coordinator.membership().node_below(PROTOCOL_LEVEL) {
        return Err(format!("the node at {node} runs an older release or is down; upgrade, start or remove it"));
    }
    let view = coordinator.view();
    let nodes: Vec<&Node> = view.nodes.iter().filter(|node| !node.is_dead).collect();
    let responses = coordinator.inquiries.ask_status(&nodes, StatusRequest::Upgrade).await;
    for (node, response) in nodes.iter().zip(responses) {
        let address = format!("{}:{}", node.host, node.port);
        let response =
            response.map_err(|why| format!("the node at {address} did not respond ({why}); start or remove it"))?;
        if postcard::from_bytes::<UpgradeStage>(&response).ok() < Some(stage) {
            return Ok(Some(address));
        }
    }
    Ok(None)
}

async fn record(coordinator: &Coordinator, name: &str) -> Result<(), String> {
    let (now_ms, by) = (coordinator.now_ms(), coordinator.view().own().tag);
    let raise = |registers: &mut Registers| {
        if level_in(registers, name) < PROTOCOL_LEVEL {
            registers.set(name, Some(PROTOCOL_LEVEL.0.to_string()), now_ms, by);
        }
    };
    coordinator.registers.change(raise).await.map_err(|not_done| not_done.to_string())
}
