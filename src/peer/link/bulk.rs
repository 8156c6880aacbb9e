//! A link's second connection, which carries the pages of backups and transfers.
//!
//! No frame can overtake the bytes in a socket's buffers, so on a shared connection each page would delay the responses
//! to clients' requests. The second connection is opened on demand, and closed when it is idle or the first one breaks.

use super::{BulkLink, CallError, Link};
use crate::runtime::env::spawn;
use crate::util::codec::body::Body;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The connection is closed once a whole period of this length has passed without a call.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

impl Link {
    /// Like [`Link::ask`], for a request with a large response. The request must store nothing, because it is not
    /// ordered with the link's other calls. It uses the first connection if no second one can be opened.
    pub async fn ask_bulk(&self, body: impl Into<Body>, timeout: Duration) -> Result<Bytes, CallError> {
        if let Some(bulk) = self.bulk() {
            bulk.0.dialed().await;
            if bulk.0.is_up() {
                return bulk.0.ask(body, timeout).await;
            }
        }
        self.ask(body, timeout).await
    }

    fn bulk(&self) -> Option<Arc<BulkLink>> {
        let mut state = self.state.lock();
        state.outbox.as_ref()?;
        if let Some(bulk) = state.bulk.upgrade() {
            return Some(bulk);
        }
        // The caller may be on a background thread, whose runtime serves no sockets.
        let _runtime = self.runtime.enter();
        let link = Link::open(self.settings.clone(), self.address.clone(), self.peer, Arc::new(|_, _| {}), true);
        let bulk = Arc::new(BulkLink(link));
        state.bulk = Arc::downgrade(&bulk);
        spawn(keep_while_used(bulk.clone()));
        Some(bulk)
    }
}

async fn keep_while_used(bulk: Arc<BulkLink>) {
    loop {
        let sent_bytes = bulk.0.sent_bytes();
        sleep(IDLE_PERIOD).await;
        if bulk.0.sent_bytes() == sent_bytes {
            return;
        }
    }
}
