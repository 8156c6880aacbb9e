//! Sends one control request to another node and decodes the response.

use crate::dynamo::message::control::Control;
use crate::peer::link::Link;
use std::time::Duration;

pub(super) async fn ask(link: &Link, question: Control, limit: Duration) -> Result<Control, String> {
    answer_to(link, question.encode(), limit).await
}

/// Sends an encoded request and decodes the response.
pub(super) async fn answer_to(link: &Link, question: Vec<u8>, limit: Duration) -> Result<Control, String> {
    let answer = link.ask(question, limit).await.map_err(|error| error.to_string())?;
    Control::decode(&answer).map_err(|error| error.to_string())
}
