//! The settings table: every setting's facts, in the order of the manual.
//!
//! A row makes a field of [`Config`], its default, a line of the manual, a flag and an answer of `CONFIG GET`. To add a
//! setting, add a row; the manual's test then says what to paste into `config/dynamis.toml`.

use super::database::DatabaseSettings;
use super::keyspace_events::KeyspaceEvents;
use super::output::OutputLimits;
use super::percentiles::Percentiles;
use super::range::{Range, Refusal};
use super::value::{
    AclPubsubDefault, AppendFsync, Conflict, DebugCommand, LogFormat, LogLevel, PortChoice, StorageEngine,
    TlsAuthClients, TlsCluster, UserLines, Value,
};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// What changes a setting once the node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangedBy {
    /// `CONFIG SET`, while the node runs; and a restart.
    ConfigSet,
    /// A restart alone.
    Restart,
    /// `DYN.DATABASE`, for the whole cluster: the configuration only says what a cluster is founded with.
    DynDatabase,
    /// `DYN.SPLIT`, for the whole cluster: the configuration only says what a cluster is founded with.
    DynSplit,
}

impl ChangedBy {
    /// The sentence of the manual.
    pub fn sentence(self) -> &'static str {
        match self {
            ChangedBy::ConfigSet => "CONFIG SET changes it while the node runs.",
            ChangedBy::Restart => "Read at start.",
            ChangedBy::DynDatabase => "Read when a cluster is founded; from then on only DYN.DATABASE changes it.",
            ChangedBy::DynSplit => "Read when a cluster is founded; from then on DYN.SPLIT doubles it.",
        }
    }
}

/// One setting's facts.
#[derive(Debug)]
pub struct Setting {
    /// Key, flag and `CONFIG GET` name, in kebab-case.
    pub name: &'static str,
    /// The part of the manual it stands in.
    pub group: &'static str,
    /// What its number counts; empty where it counts nothing.
    pub unit: &'static str,
    /// The default, as a text that it parses.
    pub default: &'static str,
    /// What values it takes.
    pub range: Range,
    /// What it means, and what follows from raising and lowering it.
    pub meaning: &'static str,
    /// What changes it once the node has started.
    pub changed_by: ChangedBy,
    /// Whether its value must not be printed.
    pub secret: bool,
    /// Shows the value, as `CONFIG GET` does.
    pub(super) get: fn(&Config, &Range) -> String,
    /// Parses, checks the range, stores.
    pub(super) set: fn(&mut Config, &str, &Range) -> Result<(), Refusal>,
}

/// Makes [`Config`], its default and [`SETTINGS`] from the rows.
macro_rules! settings {
    ($($group:literal { $(
        $field:ident($name:literal): $kind:ty = $default:literal, $unit:literal, $range:expr, $changed:ident,
            $meaning:literal;
    )* })*) => {
        /// All settings, typed. Each field's range is its row's; [`Config::check`] holds them against each other.
        #[derive(Clone, PartialEq, Eq)]
        pub struct Config {
            $($(#[doc = $meaning] pub $field: $kind,)*)*
            /// The `[[database]]` tables, in the file's order.
            pub databases: Vec<DatabaseSettings>,
            /// What was set of [`super::inert`], by name, where that is not the default.
            pub inert: BTreeMap<&'static str, String>,
        }

        /// Every setting, in the order of the manual.
        pub const SETTINGS: &[Setting] = &[$($(Setting {
            name: $name,
            group: $group,
            unit: $unit,
            default: $default,
            range: $range,
            meaning: $meaning,
            changed_by: settings!(@changed $changed),
            secret: matches!(
                $name.as_bytes(),
                b"requirepass" | b"cluster-secret" | b"user" | b"tls-key-file-pass" | b"tls-client-key-file-pass"
            ),
            get: |config, range| config.$field.show(range),
            set: |config, text, range| config.$field.parse_over(text, range).map(|value| config.$field = value),
        },)*)*];

        impl Default for Config {
            /// What the table's default texts say.
            fn default() -> Config {
                Config {
                    $($($field: Value::parse($default, &$range).expect("the table's defaults are in range"),)*)*
                    databases: Vec::new(),
                    inert: BTreeMap::new(),
                }
            }
        }
    };
    (@changed mutable) => { ChangedBy::ConfigSet };
    (@changed at_start) => { ChangedBy::Restart };
    (@changed by_database) => { ChangedBy::DynDatabase };
    (@changed by_split) => { ChangedBy::DynSplit };
}

/// The largest number Redis takes for its own counts of seconds and clients.
const INT_MAX: u64 = i32::MAX as u64;

settings! {
    "Clients" {
        port("port"): u16 = "6379", "", Range::Between(0, 65535), at_start,
            "The TCP port where Redis clients come in. 0 lets the system choose a free one, and cluster-port must \
             then be set.";
        bind("bind"): Vec<String> = "127.0.0.1", "", Range::Hosts, at_start,
            "The addresses to listen on, for clients and for other nodes alike; * is every IPv4 address, ::* every one of \
             IPv6, and one with - before it may be missing. The first one is also what other nodes and clients are told, \
             unless cluster-announce-ip is set; where it is every address, they are told the one at which they came. Anything \
             wider than 127.0.0.1 wants requirepass and cluster-secret: see protected-mode.";
        requirepass("requirepass"): String = "", "", Range::Text(512), mutable,
            "The password of the user default, which clients give with AUTH; empty: none is asked for. A change holds for \
             connections made from then on. Once ACL SETUSER has changed the user default, what that says holds, on all nodes, \
             and CONFIG SET requirepass changes that.";
        users("user"): UserLines = "", "", Range::Users, at_start,
            "Users and what they may do, each as in Redis's ACL: user = [\"alice on >secret ~app:* +@read\"]. A start adds \
             the users that the cluster does not know, and applies what you have edited here since the last start. ACL \
             SETUSER changes a user on all nodes. A password may be given as its SHA-256: #, then 64 hex digits.";
        aclfile("aclfile"): String = "", "", Range::Text(4096), at_start,
            "A file with users, a line for each as ACL LIST shows it; empty: none. It is read as user is. ACL LOAD has all nodes \
             take over what it says now, ACL SAVE writes what holds into it.";
        acl_pubsub_default("acl-pubsub-default"): AclPubsubDefault = "resetchannels", "", Range::OneOf(AclPubsubDefault::WORDS),
            mutable,
            "Which channels a new user may use until its rules say more. resetchannels: none. allchannels: all, as before \
             Redis 7.";
        acllog_max_len("acllog-max-len"): u64 = "128", "entries", Range::Between(0, i64::MAX as u64), mutable,
            "How many entries ACL LOG keeps of what was refused; the oldest go first. Higher looks further back, for some hundred \
             bytes of memory an entry.";
        protected_mode("protected-mode"): bool = "yes", "", Range::YesNo, mutable,
            "yes: without requirepass only clients of this machine are let in, at 127.0.0.1 or ::1, and without \
             cluster-secret only its nodes; others are told what to set. no: whoever reaches this node may read and change \
             everything, which wants a network you trust. In a directory that an earlier release made it is no until it has \
             been set to yes once; the log says so.";
        timeout("timeout"): u64 = "0", "s", Range::Between(0, INT_MAX), mutable,
            "A client that has sent nothing for so long is disconnected; 0: never. Lower frees what dead clients hold \
             sooner, and breaks pools that keep idle connections.";
        tcp_keepalive("tcp-keepalive"): u64 = "300", "s", Range::Between(0, INT_MAX), mutable,
            "How long a client connection may be silent before the system asks whether the other end still lives; 0: \
             never. Lower finds vanished machines sooner, for a few more packets. Linux counts up to 32767; more means \
             that.";
        tcp_backlog("tcp-backlog"): u32 = "511", "connections", Range::Between(1, 65535), at_start,
            "How many connections may wait to be accepted. The system's own limit (net.core.somaxconn) holds too. \
             Raise it where thousands of clients connect at one moment, or some are refused.";
        maxclients("maxclients"): u32 = "10000", "connections", Range::Between(1, u32::MAX as u64), mutable,
            "How many clients may be connected; the next one is told so and closed. Each costs a file descriptor and \
             some kilobytes. The node raises its own limit of open files (ulimit -n) to this and 1,200 for itself, as far as it \
             may; where that is not enough it starts with fewer clients, and says so in the log.";
        io_threads("io-threads"): u8 = "1", "threads", Range::Between(1, 128), at_start,
            "How many threads serve clients and other nodes. 1 costs least for each command, as in Redis; a second one \
             stands by for when a disk or a large command holds it up. More serve more clients at a time, and read more \
             from a slow disk at a time: on a machine with more than four processors try half as many.";
        proto_max_bulk_len("proto-max-bulk-len"): u64 = "512mb", "bytes", Range::Memory(1 << 20, 2 << 30), mutable,
            "The longest word a client may send. Higher lets one value fill a node's memory N times over, as it lies in the \
             frames to the other homes too; lower refuses large values with an error. Whatever this says, a value of more than \
             512mb is refused where a key has other homes, and keys are stored up to 32,768 bytes: reads find nothing under a \
             longer one, writes are refused.";
        client_query_buffer_limit("client-query-buffer-limit"): u64 = "1gb", "bytes", Range::Memory(1 << 20, 64 << 30),
            mutable,
            "The most memory the unanswered requests of one connection may take; beyond it the connection is closed. \
             It bounds a whole command, so an MSET of many values needs room for their sum. Lower protects the node \
             from greedy clients.";
        output_limits("client-output-buffer-limit"): OutputLimits =
            "normal 0 0 0 slave 256mb 64mb 60 pubsub 32mb 8mb 60", "", Range::OutputLimits, mutable,
            "How much of what others send it a client may leave unread: at the hard bytes, or above the soft ones for \
             longer than the seconds, it is disconnected; 0: no bound. pubsub bounds subscribers and MONITOR; the other \
             classes are Redis's and bound nothing here, where answers are never piled up. Lower protects the node from \
             slow subscribers, and cuts those that only pause.";
        request_timeout_ms("request-timeout-ms"): u64 = "1000", "ms", Range::Between(10, 600_000), mutable,
            "How long a coordinator waits for R or W replicas before it answers NOQUORUM. Lower fails sooner when \
             replicas stall, and gives up writes that would have succeeded; higher makes clients wait longer for the \
             same news. A request has a second more for each 16 MB that it writes or finds in its coordinator's \
             copy, and for each 4 MB of a collection that it finds there.";
        hedge_percentile("hedge-percentile"): u8 = "99", "%", Range::Between(0, 99), mutable,
            "A read that waits for another home longer than this share of the answers of the last seconds took also \
             asks the next one, and takes the first that comes. 0: never. 99 costs one read in a hundred twice and \
             keeps a node that turns slow from slowing reads down; 50 asks half of them twice, for the smoothest reads \
             on nodes with room to spare.";
        max_siblings("max-siblings"): u32 = "100", "siblings", Range::Between(2, 10_000), mutable,
            "How many siblings a key may have before a client's write that would add one is refused. Clients that \
             never merge run into it; raising it makes each read of such a key heavier. Replication and repair are \
             not bound by it.";
        slowlog_log_slower_than("slowlog-log-slower-than"): i64 = "10000", "us", Range::AtLeast(-1), mutable,
            "A command that took at least so long, from its beginning to its answer, other nodes included, is kept in \
             SLOWLOG. 0: all are; -1: none. Commands of one pipeline that share a round share its time. Lower finds \
             more, and pushes older entries out sooner.";
        slowlog_max_len("slowlog-max-len"): u64 = "128", "entries", Range::Between(0, i64::MAX as u64), mutable,
            "How many entries SLOWLOG keeps; the oldest go first. Higher looks further back, for some kilobytes of \
             memory an entry at most.";
        latency_monitor_threshold("latency-monitor-threshold"): u64 = "0", "ms", Range::Between(0, i64::MAX as u64),
            mutable,
            "What took at least so long, a command or the forcing of the log to the disk, is kept as an event of \
             LATENCY; 0: nothing is. Lower shows more of what is usual, higher only what is rare.";
        latency_tracking("latency-tracking"): bool = "yes", "", Range::YesNo, mutable,
            "Whether the times of each command are counted, for LATENCY HISTOGRAM and INFO's latencystats. no saves an \
             addition for each kind of command in a batch, and 4 KB for each kind that ever ran.";
        latency_percentiles("latency-tracking-info-percentiles"): Percentiles = "50 99 99.9", "", Range::Percentiles,
            mutable,
            "Which percentiles of each command's times INFO latencystats shows. More of them make INFO longer; nothing \
             else depends on it.";
        notify_keyspace_events("notify-keyspace-events"): KeyspaceEvents = "", "", Range::KeyspaceEvents, mutable,
            "Which changes of keys are published, to subscribers on any node: Redis's letters, K for __keyspace@0__:key and \
             E for __keyevent@0__:event, with the classes of events, x for those that expire, A for nearly all; empty: none. \
             CONFIG SET changes it on all nodes, and they keep it; so does a node that is started with letters here. Each event \
             costs a message to every node.";
        admin_port("admin-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port where this node is watched by HTTP: /metrics in Prometheus's text format, /healthz (it lives), \
             /readyz (it would serve a client now); 0: none. protected-mode guards it as it guards clients, and with \
             requirepass /metrics asks for that, as the password of the user default.";
        admin_bind("admin-bind"): Vec<String> = "127.0.0.1", "", Range::Hosts, at_start,
            "The addresses to listen on at admin-port, as in bind. Prometheus on another machine wants one that it reaches.";
        metrics_auth("metrics-auth"): bool = "yes", "", Range::YesNo, mutable,
            "Whether /metrics requires a user's name and password when the default user has a password. Set it to no for \
             scrapers that cannot send one, such as Prometheus with Kubernetes annotations. The metrics contain no keys or \
             values, and protected-mode still applies.";
        enable_debug_command("enable-debug-command"): DebugCommand = "no", "", Range::OneOf(DebugCommand::WORDS), at_start,
            "Who may run DEBUG, with which tests hold connections and let expired keys lie. no: nobody. local: clients \
             that come from 127.0.0.1 or ::1. yes: everyone who may come in.";
        loglevel("loglevel"): LogLevel = "notice", "", Range::OneOf(LogLevel::WORDS), mutable,
            "The least important lines that are logged to standard error. debug logs each exchange between nodes and \
             slows a busy node down; warning logs only what needs someone's attention.";
        log_format("log-format"): LogFormat = "text", "", Range::OneOf(LogFormat::WORDS), mutable,
            "What a line of the log looks like. text: for people. json: an object with time, level, message and fields, for \
             programs that collect logs.";
    }
    "TLS" {
        tls_port("tls-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port where Redis clients come in by TLS; 0: none. With port 0 beside it there is no other.";
        cluster_view_tls_port("cluster-view-tls-port"): PortChoice = "auto", "", Range::PortOrAuto, at_start,
            "The TCP port of the cluster view for clients that come by TLS; auto: tls-port + 1000, 0: none. CLUSTER SLOTS, SHARDS \
             and NODES tell clients that ask by TLS the ports for TLS of all nodes.";
        tls_cert_file("tls-cert-file"): String = "", "", Range::Text(4096), mutable,
            "This node's certificate in PEM, behind it those that lead to its authority. It is read again when it changes, and so \
             are the other files of TLS; what cannot be used is logged, and what was read before stays in use.";
        tls_key_file("tls-key-file"): String = "", "", Range::Text(4096), mutable,
            "The private key of that certificate, in PEM. Only the user that runs the node should be able to read the file.";
        tls_key_file_pass("tls-key-file-pass"): String = "", "", Range::Text(512), mutable,
            "The password of that key, if it is encrypted (PKCS#8, as openssl pkcs8 -topk8 writes it).";
        tls_client_cert_file("tls-client-cert-file"): String = "", "", Range::Text(4096), mutable,
            "The certificate that this node shows to nodes it dials; empty: tls-cert-file. Wanted where certificates are good for \
             servers or for clients alone.";
        tls_client_key_file("tls-client-key-file"): String = "", "", Range::Text(4096), mutable,
            "The private key of tls-client-cert-file, in PEM; to be set together with that.";
        tls_client_key_file_pass("tls-client-key-file-pass"): String = "", "", Range::Text(512), mutable,
            "The password of tls-client-key-file, if that is encrypted (PKCS#8).";
        tls_ca_cert_file("tls-ca-cert-file"): String = "", "", Range::Text(4096), mutable,
            "The certificates of the authorities that sign those of clients and nodes, in PEM. Wanted unless tls-auth-clients is \
             no; a certificate that signed itself is no authority for itself.";
        tls_ca_cert_dir("tls-ca-cert-dir"): String = "", "", Range::Text(4096), mutable,
            "A directory whose files hold such certificates; it may stand beside tls-ca-cert-file.";
        tls_auth_clients("tls-auth-clients"): TlsAuthClients = "yes", "", Range::OneOf(TlsAuthClients::WORDS), mutable,
            "Whether clients must prove themselves by a certificate of a known authority. yes: they must. optional: they may, and a \
             wrong one is refused. no: they are not asked.";
        tls_protocols("tls-protocols"): String = "", "", Range::Text(512), mutable,
            "Which protocols are spoken: TLSv1.2, TLSv1.3, or both, separated by a space; empty: both. Older ones are not safe.";
        tls_ciphers("tls-ciphers"): String = "", "", Range::Text(4096), mutable,
            "The ciphers of TLSv1.2 in OpenSSL's way of writing; empty: all that are spoken here, which are those with forward \
             secrecy and authentication (ECDHE with AES-GCM or ChaCha20-Poly1305).";
        tls_ciphersuites("tls-ciphersuites"): String = "", "", Range::Text(4096), mutable,
            "The ciphers of TLSv1.3, separated by colons; empty: all three (AES-GCM with 256 and 128 bits, ChaCha20-Poly1305).";
        tls_prefer_server_ciphers("tls-prefer-server-ciphers"): bool = "no", "", Range::YesNo, mutable,
            "Whether the order of tls-ciphers and tls-ciphersuites decides, or the client's.";
        tls_cluster("tls-cluster"): TlsCluster = "no", "", Range::OneOf(TlsCluster::WORDS), at_start,
            "Whether nodes talk by TLS, each proving itself by a certificate of an authority in tls-ca-cert-file or \
             tls-ca-cert-dir; names in certificates do not matter. optional: with those that can, which lets others in, too. To \
             change a cluster while it serves, restart one node after the other with optional, then again with the value you want.";
    }
    "Storage" {
        dir("dir"): PathBuf = "./data", "", Range::Path, at_start,
            "Where this node keeps its replicas and its identity; made if missing, and locked while the node runs. A \
             directory belongs to one node of one cluster for good: with an empty one the node is a new member.";
        storage_engine("storage-engine"): StorageEngine = "fjall", "", Range::OneOf(StorageEngine::WORDS), at_start,
            "fjall keeps replicas on disk; memory keeps them in memory and forgets them when the process ends, which \
             suits tests and a cluster that is only a cache. All nodes of a cluster should agree.";
        appendfsync("appendfsync"): AppendFsync = "everysec", "", Range::OneOf(AppendFsync::WORDS), mutable,
            "When the log is forced to the disk. always: before each acknowledgement; slow disks make slow writes. \
             everysec: a power cut may lose this node's last second (up to three when its disk is slow; then writes wait \
             for it), which the other replicas still have unless they lose power too. no: when the system likes. A killed process loses nothing in any mode.";
        free_space_min_bytes("free-space-min-bytes"): u64 = "256mb", "bytes", Range::Memory(0, 1 << 50), mutable,
            "While the file system of dir has less free space than this, the node refuses writes, its own and other \
             nodes', and other nodes take its place; reads go on, and writes too once there is space again. It keeps \
             room for the work that makes room. 0: writes go on until the disk is full.";
        memtable_bytes("memtable-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 30), at_start,
            "How much is collected in memory before it is written out as a sorted table; up to four times as much is \
             held. 0: a quarter of the room for records, 24mb to 128mb, and less under a memory limit below 1.5gb. \
             Higher writes each byte to disk less often and makes a start after a crash longer; a very low one (64kb) \
             makes small tables, for tests of what a store does when it has grown.";
        cache_bytes("cache-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 40), at_start,
            "The memory for reading: for records read or written lately, and for blocks and Bloom filters of the \
             disk's tables. 0: a quarter of the memory this process may use (the machine's, or the limit of its \
             cgroup); several nodes on one machine want less. Higher spares reads of keys that are no longer in memory \
             (a cold read costs about six times a hot one); lower leaves memory to others. INFO shows it. The section \
             on sizing memory in docs/operations.md gives the total for the process. Beside it, half as much again (at \
             least 64mb, or an eighth of the memory if that is less) is for large values, of 64kb and more, on their \
             way: requests, answers, and copies from and for other nodes. When that is taken, those who need more \
             wait, for a minute at most, and are then told that nothing was changed (OOM); one client and one copy at \
             a time get what they need nevertheless.";
        index_bytes("index-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 40), at_start,
            "The memory for the pages of hashes, sets, sorted sets and lists of 8kb and more, beside cache-bytes. A \
             member there takes its own bytes and 200 more; in a sorted set its bytes twice, and 280 more. 0: half of \
             cache-bytes, but at least 256mb or an eighth of the memory this process may use, whichever is less. \
             Beyond it the pages go that were not used for the longest. A command then reads its page again, and a \
             change writes it: raise it when pages_read in INFO rises fast.";
    }
    "Cluster" {
        cluster_port("cluster-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port where other nodes come in (the bus); 0: port + 10000. Firewalls must let the nodes reach \
             each other here.";
        cluster_announce_ip("cluster-announce-ip"): String = "", "", Range::Host, mutable,
            "The address other nodes and clients are told for this node; empty: the first one of bind, or, where that is every \
             address, the one its connections with other nodes show. Needed behind address translation, and on machines with \
             several networks of which the nodes are to use one. A wrong one makes a member nobody can \
             reach, until it is set right. Changed, all members are told at once, and dial anew.";
        cluster_announce_hostname("cluster-announce-hostname"): String = "", "", Range::HostName, mutable,
            "A host name that CLUSTER SLOTS, SHARDS and NODES tell beside this node's address, for clients that \
             would rather connect to names (certificates); empty: none.";
        cluster_announce_port("cluster-announce-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The port that CLUSTER SLOTS, SHARDS and NODES tell clients for this node; 0: cluster-view-port, or port \
             where that is off. Needed where address translation changes ports.";
        cluster_announce_bus_port("cluster-announce-bus-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The port at which other nodes are told to reach this one; 0: cluster-port. Needed where address \
             translation changes ports. Changed, all members are told at once, and dial anew.";
        cluster_view_port("cluster-view-port"): PortChoice = "auto", "", Range::PortOrAuto, at_start,
            "The TCP port for Redis Cluster's client libraries; auto: port + 1000, 0: none. It shows the same data as \
             port, in Redis Cluster's manners: each slot has a master (the first of its homes that can be reached), \
             SCAN, KEYS, DBSIZE and RANDOMKEY cover only the slots this node is master of, other nodes' slots are \
             MOVED, only database 0 is there. CLUSTER SLOTS, SHARDS and NODES announce it on both ports; with 0 they \
             announce port. Firewalls must let cluster clients in here.";
        cluster_announce_tls_port("cluster-announce-tls-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The port that clients which come by TLS are told for this node; 0: cluster-view-tls-port, or tls-port where that is \
             off. Needed where address translation changes ports.";
        shutdown_drain_ms("shutdown-drain-ms"): u64 = "500", "ms", Range::Between(0, 60_000), mutable,
            "How long a node that is told to stop sends the clients of its cluster view elsewhere (MOVED) before it \
             closes; it stops at once when there are none, or no other node. Higher gives clients that send seldom \
             time to learn; 0 drops them.";
        cluster_name("cluster-name"): String = "dynamis", "", Range::Word(1, 64), at_start,
            "The cluster's name. Nodes of different names refuse each other, so that a wrong seed cannot join two \
             clusters into one. A directory remembers its cluster; give each cluster its own name.";
        cluster_secret("cluster-secret"): String = "", "", Range::Text(512), at_start,
            "What nodes prove to each other that they know before anything else is said, and by which they protect all that \
             follows from changes on the way; empty: anyone who reaches the bus may join. The same on all nodes.";
        seeds("seeds"): Vec<String> = "", "", Range::Endpoints, at_start,
            "Bus addresses (host:cluster-port) of nodes to ask to join when the directory is empty; names are resolved \
             again at each try. Empty: found a cluster of one. Give all nodes of a new cluster the same list: the first of \
             it founds the cluster once all the others have responded that they have none. List at least three, so that a \
             seed that loses its directory cannot found a second cluster. Ignored once the node is a member.";
        replace("replace"): String = "", "", Range::Word(0, 40), at_start,
            "The id of a dead member whose place in the ring this node takes when it first comes to the cluster: it keeps the \
             same partitions, and nothing else moves. Empty: it gets a place of its own. Ignored once the node is a member; \
             DYN.MEMBERS shows the ids.";
        zone("zone"): String = "", "", Range::Word(0, 64), mutable,
            "What fails together with this node: a rack, a room, a provider's zone. The copies of a key are spread \
             over as many zones as there are. Name either all nodes' zones or none; each node without one counts as a \
             zone of its own.";
        weight("weight"): u32 = "1", "", Range::Between(1, 1000), mutable,
            "This node's share of the data beside the other nodes' weights: a node of weight 2 is home to twice the \
             partitions of a node of weight 1. Raise it for larger machines.";
        partitions("partitions"): u16 = "256", "partitions", Range::PowerOfTwo(16384), by_split,
            "Into how many parts the keys are cut: the unit of placement and repair. Whoever joins takes the \
             cluster's. Higher balances many nodes more evenly (ten for each node is a \
             good least), and costs memory and messages for each.";
        exchange_interval_ms("exchange-interval-ms"): u64 = "1000", "ms", Range::Between(10, 86_400_000), mutable,
            "How often this node compares its copies with those of one other member, each in turn; one that comes \
             back is compared with within this time. Where nothing differs a comparison costs some kilobytes. Lower \
             finds stale copies sooner; higher spares small nodes.";
        background_latency_target_ms("background-latency-target-ms"): u64 = "50", "ms", Range::Between(1, 60_000), mutable,
            "While one in a hundred requests of clients takes longer than this, repair yields: what handoff, exchange, \
             rebuilding and reaping may move together is halved each second, down to a 32nd of \
             background-bytes-per-s-max. Lower favours clients on a busy node; higher makes copies whole sooner.";
        background_bytes_per_s_max("background-bytes-per-s-max"): u64 = "64mb", "bytes", Range::Memory(64 << 10, 64 << 30),
            mutable,
            "The most that handoff, exchange, rebuilding and reaping may move together in a second while clients are \
             served in time. Lower leaves disks and links to clients; higher makes a returned node whole sooner.";
        scrub_interval_ms("scrub-interval-ms"): u64 = "604800000", "ms", Range::Between(0, 31_536_000_000), mutable,
            "How often the scrub reads all of this node's data to find damaged files. The default is one week, and 0 \
             turns the scrub off. Lower finds damage sooner; higher saves disk reads.";
        probe_period_ms("probe-period-ms"): u64 = "400", "ms", Range::Between(20, 60_000), at_start,
            "How often this node asks one other member, each in turn, whether it is there. Lower finds silent members \
             sooner, for more packets and more false alarms on busy machines; a refused connection or late answers are \
             noticed at once in any case. INFO shows what follows (failure_detection_ms_max). The same on all nodes.";
        suspicion_timeout_ms("suspicion-timeout-ms"): u64 = "1200", "ms", Range::Between(20, 600_000), at_start,
            "How long a member that did not answer may contradict before it is held to be away. Lower finds silent members \
             sooner; higher forgives longer pauses and flapping links. The same on all nodes.";
        hint_ttl_ms("hint-ttl-ms"): u64 = "10800000", "ms", Range::Between(100, 2_592_000_000), mutable,
            "How long this node remembers, key by key, what it keeps for a home that is away. Older copies stay, and are \
             looked for among all copies when the home is back, which takes longer than handing back what is noted. \
             Higher makes the return after a long absence cheaper.";
        hint_bytes_max("hint-bytes-max"): u64 = "1gb", "bytes", Range::Memory(1 << 10, 1 << 40), mutable,
            "How many bytes of copies this node notes for one home that is away; what is kept beyond that is looked for \
             among all copies when the home is back. No client is refused for it. Higher makes the return after a long \
             absence cheaper; lower bounds the notes on small nodes.";
        max_clock_drift_ms("max-clock-drift-ms"): u64 = "500", "ms", Range::Between(1, 86_400_000), mutable,
            "How far two nodes' clocks may differ. A node whose own is further than half of it from the middle of all \
             members' clocks goes by the middle; one that is merely heard of pulls no node further ahead. Who is \
             further off than the whole is named in the log and in INFO. It takes three members. Higher tolerates machines with worse clocks; lower keeps a wrong clock from \
             winning where two writes have not seen each other, and expiries exact.";
    }
    "Copies: every database's policy, unless its [[database]] says otherwise. A \
     cluster keeps those it was founded with, on every node, whatever a file says later; a node whose settings differ \
     names them in its log when it starts. DYN.DATABASE shows what holds, CONFIG GET only what this node was started with" {
        n("n"): u8 = "3", "copies", Range::Between(1, 16), by_database,
            "N: copies kept of each key, on as many nodes; a smaller cluster keeps one on each node. Higher survives \
             more failures at once, for as many times the disk and the traffic.";
        r("r"): u8 = "2", "replicas", Range::Between(1, 16), by_database,
            "R: replicas whose answer a read waits for. With R + W > N a read sees every write acknowledged before \
             it, as long as homes answer. Lower reads faster and staler; higher is slower and fails sooner when nodes \
             are away.";
        w("w"): u8 = "2", "replicas", Range::Between(1, 16), by_database,
            "W: replicas whose acknowledgement a write waits for. 1 is always writeable and rests on one node until \
             the others have it; N fails as soon as one home is away, unless sloppy finds another node.";
        dw("dw"): u8 = "0", "replicas", Range::Between(0, 16), by_database,
            "DW: how many of the W acknowledgements must come from replicas that have forced the write to disk. 1 \
             survives a power cut of all nodes at the price of one fsync per batch; 0 leaves it to appendfsync.";
        sloppy("sloppy"): bool = "yes", "", Range::YesNo, by_database,
            "yes: while homes are away, other nodes take their place and hand the writes back later, so writes go on. \
             no: only homes count, so fewer reads are stale and requests fail when too many homes are away.";
        conflict("conflict"): Conflict = "siblings", "", Range::OneOf(Conflict::WORDS), by_database,
            "What becomes of values written at one time by clients that did not see each other's. siblings: all are \
             kept, until a write that has seen them (DYN.GET and DYN.SET with its context). newest: the later clock \
             wins and the other write is lost.";
    }
}
