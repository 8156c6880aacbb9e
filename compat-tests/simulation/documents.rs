//! Records the edits that clients make to JSON documents, and checks the documents after all faults have healed.
//!
//! Each document starts as an empty array, and clients append to it twice. Either one edit sees the other, or they leave
//! siblings, so `DYN.GET` must return every acknowledged element. A third edit could rightly replace both siblings.

use crate::clients::Outcome;
use crate::connection::Connection;
use crate::resp::Value;
use std::collections::BTreeMap;

const DOCUMENTS: u64 = 40;
/// Clients move on to the next document at this interval, so that the edits are spread over the whole run.
const INTERVAL_MS: u64 = 300;

/// The documents' keys.
pub fn names() -> impl Iterator<Item = String> {
    (0..DOCUMENTS).map(name)
}

fn name(number: u64) -> String {
    format!("document{number}")
}

/// The replies to the edits of each document. An edit appends its own position in this list.
#[derive(Clone, Debug, Default)]
pub struct Documents(BTreeMap<String, Vec<Result<Value, Outcome>>>);

impl Documents {
    /// Returns a key and the element to append to it, unless the current document has had both its edits.
    pub fn next_edit(&mut self, elapsed_ms: u64) -> Option<(String, usize)> {
        let key = name(elapsed_ms / INTERVAL_MS % DOCUMENTS);
        let edits = self.0.entry(key.clone()).or_default();
        (edits.len() < 2).then(|| {
            edits.push(Err(Outcome::Unsure("under way".to_owned())));
            (key, edits.len() - 1)
        })
    }

    /// Records the reply to an edit, which is the array's new length.
    pub fn record(&mut self, key: &str, element: usize, reply: Result<Value, Outcome>) {
        self.0.get_mut(key).expect("the edit was started")[element] = reply;
    }

    /// The number of documents with two acknowledged edits that did not see each other.
    pub fn conflicts(&self) -> usize {
        self.0.values().filter(|edits| matches!(edits[..], [Ok(Value::Integer(1)), Ok(Value::Integer(1))])).count()
    }

    /// Describes every document that lacks an acknowledged edit, contains a refused one, or was written by no client.
    pub async fn faults(&self, connection: &mut Connection) -> turmoil::Result<Vec<String>> {
        let mut faults = Vec::new();
        for (key, edits) in &self.0 {
            let reply = connection.run(&format!("DYN.GET {key}")).await?;
            let siblings: Vec<String> = reply.items()[1].items().iter().map(Value::text).collect();
            let is_possible = |text: &String| ["[0]", "[1]", "[0,1]", "[1,0]"].contains(&text.as_str());
            let is_respected = |(element, edit): (usize, &Result<Value, Outcome>)| {
                let mut offsets = siblings.iter().filter_map(|text| text.find(&element.to_string()));
                match edit {
                    Ok(length) => offsets.any(|offset| offset as i64 == 2 * length.integer() - 1),
                    Err(Outcome::Refused(_)) => offsets.next().is_none(),
                    Err(_) => true,
                }
            };
            let is_intact = siblings == ["[]"] || (!siblings.is_empty() && siblings.iter().all(is_possible));
            if !is_intact || !edits.iter().enumerate().all(is_respected) {
                faults.push(format!("{key} ended as {siblings:?} after the edits {edits:?}"));
            }
        }
        if !self.0.values().flatten().any(Result::is_ok) {
            faults.push(format!("no edit of a document was acknowledged: {:?}", self.0));
        }
        Ok(faults)
    }
}
