//! The first two bytes of a message body, which identify the plane and the kind of data plane request.

/// First byte of a data-plane body.
pub const DATA: u8 = 0;

/// First byte of a control-plane body.
pub const CONTROL: u8 = 1;

/// Declares [`RequestKind`] and its decoder from one list, so that a new kind cannot be left out of the decoder.
macro_rules! request_kinds {
    ($($(#[$doc:meta])* $name:ident = $byte:literal,)*) => {
        /// A data-plane body's second byte.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum RequestKind {
            $($(#[$doc])* $name = $byte,)*
        }

        impl RequestKind {
            /// Reads the second byte.
            pub fn from_byte(byte: u8) -> Option<RequestKind> {
                match byte {
                    $($byte => Some(RequestKind::$name),)*
                    _ => None,
                }
            }
        }
    };
}

request_kinds! {
    /// Reads and writes of replicas: [`super::data`].
    Replicate = 0,
    /// Operations for another coordinator: [`super::forward`].
    Forward = 1,
    /// How many keys a node holds in some slot ranges: [`super::keys::Count`].
    Count = 2,
    /// A page of objects, for a home node that is rebuilding: [`super::rebuild`].
    Rebuild = 3,
    /// Merkle sums of token ranges, or the keys of leaves: [`super::exchange`].
    Exchange = 4,
    /// Gets an empty response once everything that the requester has sent on this link is fsynced, and the requests
    /// that were running have ended: [`super::stability`].
    Durable = 5,
    /// A message for the subscribers of a channel: [`super::publish`].
    Publish = 6,
    /// What a node's clients are subscribed to: [`super::publish`].
    Subscriptions = 7,
    /// A list or an announcement of the channels that have subscribers: [`super::audience`].
    Audience = 50,
    /// Like [`RequestKind::Publish`], with the message's [ID](super::publish::MessageId) and sender as its trailer.
    RecordedPublish = 51,
    /// A page of the keys a node holds: [`super::keys`].
    Keys = 8,
    /// Like [`RequestKind::Keys`], but the page may omit the slots that hold only tombstones.
    SparseKeys = 60,
    /// As [`RequestKind::Replicate`], but every write is a coordinator's put: [`super::data`].
    Put = 9,
    /// Like [`RequestKind::Offers`], from release 0.8 and without a trailer.
    Draft = 30,
    /// The difference between two copies of a large collection: [`super::reconcile`].
    Reconcile = 10,
    /// A step in the transfer of a large collection: [`super::pieces`].
    Pieces = 26,
    /// A node's status, and a lease: [`super::probe`].
    Probe = 11,
    /// A step of a transaction: [`super::transaction`].
    Transaction = 12,
    /// A request about cached or running scripts: [`super::script`].
    Script = 13,
    /// The commands of a transaction, for its executor.
    Execute = 28,
    /// A message about the elements of a blocking pop: [`super::pops`]. It has no response.
    Pop = 40,
    /// Announces a [detour](crate::dynamo::transaction::detours). It has no response.
    Detour = 41,
    /// A subscription to changes, or a report of them: [`super::interest`].
    Interest = 14,
    /// Fsyncs the log at once. The response is a byte 1 if that succeeded.
    Fsync = 15,
    /// A request for a node's status: [`super::status`].
    Status = 16,
    /// Like [`RequestKind::Forward`], from a transaction that holds the locks of the keys.
    ForwardLocked = 17,
    /// Like [`RequestKind::Put`], from a transaction that holds the locks of the keys.
    PutLocked = 18,
    /// Like [`RequestKind::Put`], from a batch that only reads.
    ReadOnly = 24,
    /// Like [`RequestKind::ReadOnly`], for several connections. A read that would have to wait is refused as locked.
    SharedRead = 80,
    /// Like [`RequestKind::TaggedForward`], for writes of several connections that must not wait for each other.
    SharedForward = 81,
    /// [Some outcomes](super::forward::EarlyOutcomes) of such a forward. It has no response.
    EarlyOutcomes = 82,
    /// A list of key hashes. The response lists their [access scores](crate::dynamo::eviction::accesses).
    Accesses = 19,
    /// A request about expired values: [`super::disposal`].
    Disposal = 90,
    /// A request about a snapshot: [`super::snapshot`].
    Snapshot = 27,
    /// A request about the work of a node that has fallen silent: [`super::failover`].
    Failover = 31,
    /// Like [`RequestKind::Forward`], with a [request ID](super::transaction::RequestId) as its trailer.
    TaggedForward = 32,
    /// Like [`RequestKind::Execute`], with a [request ID](super::transaction::RequestId) as its trailer.
    TaggedExecute = 33,
    /// Like [`RequestKind::Draft`], with the [records](super::transaction::Record) of each draft as its trailer.
    RecordedDraft = 34,
    /// Like [`RequestKind::RecordedDraft`]. The trailer also has the Unix millisecond, if any, from which each draft must
    /// be refused.
    RenewingDraft = 38,
    /// Like [`RequestKind::RenewingDraft`]. The trailer also says whose writes the sender has logged. This needs protocol
    /// level 8.
    LoggedDraft = 94,
    /// A [`WakeUp`](super::interest::WakeUp).
    WakeUp = 91,
    /// Like [`RequestKind::ForwardLocked`], with the transaction's Unix millisecond as its trailer.
    ForwardLockedAt = 92,
    /// A list of [published expiries](crate::dynamo::expiry_events::Published). It has no response.
    Expired = 93,
    /// A request for a lease, or a comparison: [`super::read_lease`].
    ReadLease = 95,
    /// Like [`RequestKind::Forward`], for reads whose results the receiver has to confirm with the holders of leases.
    LeasedRead = 96,
    /// Like [`RequestKind::Put`], for operations that go ahead of a transaction that no majority can decide. This and the
    /// following kinds need protocol level 9.
    SloppyPut = 97,
    /// Like [`RequestKind::ReadOnly`], for such operations.
    SloppyRead = 98,
    /// A request to hold commands or commits back: [`super::hold`].
    Hold = 99,
    /// Like [`RequestKind::Transaction`], preceded by the [popped elements](super::pops) of its commit.
    TransactionWithPops = 100,
    /// The first offers of drafts: [`super::offers`].
    Offers = 101,
    /// A [`SecondVote`](super::offers::SecondVote).
    SecondVote = 102,
    /// Asks when each node has last missed a write of the receiver, once its requests in flight have ended.
    Misses = 103,
}
