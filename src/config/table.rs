//! The settings table, which defines every setting in the order of the manual.
//!
//! Each row generates a field of [`Config`], its default, an entry of the manual, a flag and a `CONFIG GET` value. To
//! add a setting, add a row; the manual's test then prints the text to paste into `config/dynamis.toml`.

use super::database::DatabaseSettings;
use super::keyspace_events::KeyspaceEvents;
use super::modules::Fraction;
use super::range::{Range, Refusal};
use super::value::{
    AclPubsubDefault, AppendFsync, BestEffort, ClientListScope, ClusterViewEvents, Conflict, DebugCommand,
    EndpointType, EvictionPolicy, FirstHomes, LogFormat, LogLevel, OutputLimits, Percentiles, PortChoice, Reads,
    StorageEngine, TlsAuthClients, TlsCluster, UserLines, Value,
};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// What changes a setting once the node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangedBy {
    /// `CONFIG SET` or a restart changes the setting.
    ConfigSet,
    /// Only a restart changes the setting.
    Restart,
    /// `DYN.DATABASE` changes the setting for the whole cluster. So does a restart after an edit.
    DynDatabase,
    /// `DYN.SPLIT` changes the setting for the whole cluster. The configured value applies only to a new cluster.
    DynSplit,
}

impl ChangedBy {
    /// The sentence that explains this in the generated manual.
    pub fn sentence(self) -> &'static str {
        match self {
            ChangedBy::ConfigSet => "CONFIG SET changes it while the node runs.",
            ChangedBy::Restart => "Read at startup.",
            ChangedBy::DynDatabase => "Read at startup; DYN.DATABASE changes it while the node runs.",
            ChangedBy::DynSplit => "Read when a cluster is founded; after that, DYN.SPLIT doubles it.",
        }
    }
}

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// Key, flag and `CONFIG GET` name, in kebab-case.
    pub name: &'static str,
    /// The section of the manual that lists the setting.
    pub group: &'static str,
    /// The unit of the setting's value, or an empty string if it has none.
    pub unit: &'static str,
    /// The default value, as unparsed text.
    pub default: &'static str,
    /// The values that the setting accepts.
    pub range: Range,
    /// The setting's description, including the effects of raising and lowering it.
    pub meaning: &'static str,
    /// What changes the setting once the node has started.
    pub changed_by: ChangedBy,
    /// Shows the value, as `CONFIG GET` does.
    pub(super) get: fn(&Config, &Range) -> String,
    /// Parses a value, checks its range and stores it.
    pub(super) set: fn(&mut Config, &str, &Range) -> Result<(), Refusal>,
}

/// Makes [`Config`], its default and [`SETTINGS`] from the rows.
macro_rules! settings {
    ($($group:literal { $(
        $field:ident($name:literal): $kind:ty = $default:literal, $unit:literal, $range:expr, $changed:ident,
            $meaning:literal;
    )* })*) => {
        /// All settings as typed values. Each is within its row's range, and [`Config::check`] finds conflicts between
        /// them.
        #[derive(Clone, PartialEq, Eq)]
        pub struct Config {
            $($(#[doc = $meaning] pub $field: $kind,)*)*
            /// The `[[database]]` tables, in the file's order.
            pub databases: Vec<DatabaseSettings>,
            /// The [inert](super::inert) settings that differ from their defaults, by name.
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
            get: |config, range| config.$field.show(range),
            set: |config, text, range| config.$field.parse_over(text, range).map(|value| config.$field = value),
        },)*)*];

        impl Default for Config {
            /// Parses the defaults in the table.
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

/// The maximum that Redis accepts for numbers of seconds and clients.
const INT_MAX: u64 = i32::MAX as u64;

settings! {
    "Clients" {
        port("port"): u16 = "6379", "", Range::Between(0, 65535), at_start,
            "The TCP port for Redis clients. With 0 the operating system picks a free port, and cluster-port must \
             then be set.";
        bind("bind"): Vec<String> = "127.0.0.1", "", Range::Hosts, at_start,
            "The addresses to listen on, both for clients and for other nodes. * means every IPv4 address and ::* \
             every IPv6 address; an address prefixed with - is skipped if it is unavailable. The first address is \
             also announced to other nodes and clients, unless cluster-announce-ip is set; if it is a wildcard, they \
             are given the address at which they reached this node. Before listening on more than 127.0.0.1, set \
             requirepass and cluster-secret: see protected-mode.";
        requirepass("requirepass"): String = "", "", Range::Text(512), mutable,
            "The password of the default user, which clients send with AUTH. If it is empty, no password is required. \
             A change applies to new connections. Once ACL SETUSER has modified the default user, that definition \
             takes precedence on all nodes, and CONFIG SET requirepass or a restart with a new password updates it.";
        requirepass_file("requirepass-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains requirepass; set only one of the two. A byte order mark and final line breaks are \
             ignored. The node refuses to start if the file is missing or empty, has several lines, or ends in \
             a space.";
        users("user"): UserLines = "", "", Range::Users, at_start,
            "Users and their permissions, in Redis's ACL syntax. For example: user = [\"alice on >secret ~app:* \
             +@read\"]. At startup the node adds the users that the cluster does not know, and applies the edits made \
             here since its last start. ACL SETUSER changes a user on all nodes. A password may be given as its \
             SHA-256 hash: # followed by 64 hex digits.";
        aclfile("aclfile"): String = "", "", Range::Text(4096), at_start,
            "A file of users, one per line in the format of ACL LIST; empty for none. At startup it is applied in the \
             same way as the user setting. ACL LOAD applies its current contents on all nodes, and ACL SAVE writes \
             the current users to it. A file without users is refused.";
        acl_pubsub_default("acl-pubsub-default"): AclPubsubDefault = "resetchannels", "", Range::OneOf(AclPubsubDefault::WORDS),
            mutable,
            "The channels that a new user may use until its rules grant more. resetchannels: none. allchannels: all, \
             as before Redis 7.";
        acllog_max_len("acllog-max-len"): u64 = "128", "entries", Range::Between(0, i64::MAX as u64), mutable,
            "The number of denials that ACL LOG keeps; the oldest are dropped first. Each entry takes a few hundred \
             bytes of memory.";
        protected_mode("protected-mode"): bool = "yes", "", Range::YesNo, mutable,
            "Whether to refuse other machines when no password or secret is set. yes: without requirepass only local \
             clients (127.0.0.1 or ::1) are accepted, and without cluster-secret only local nodes; others get an \
             error that says what to set. no: anyone who can reach this node may read and change everything, so use \
             it only on a trusted network.";
        timeout("timeout"): u64 = "0", "s", Range::Between(0, INT_MAX), mutable,
            "Disconnects a client that has been idle for this long; 0 means never. A lower value frees the resources \
             of dead clients sooner, but breaks connection pools that keep idle connections.";
        tcp_keepalive("tcp-keepalive"): u64 = "300", "s", Range::Between(0, INT_MAX), mutable,
            "How long a client connection may be idle before the operating system sends keepalive probes; 0 disables \
             them. A lower value detects dead machines sooner, at the cost of a few more packets. Values above 32767, \
             the maximum on Linux, are treated as 32767.";
        unixsocket("unixsocket"): String = "", "", Range::Text(107), at_start,
            "The path of a Unix socket on which clients of this machine can connect, in addition to port; empty means \
             none. A socket that a killed node has left behind is replaced.";
        unixsocketperm("unixsocketperm"): u32 = "0", "", Range::Between(0, 777), at_start,
            "The permissions of unixsocket as octal digits, such as 770. With 0, only the server's user can connect.";
        tcp_backlog("tcp-backlog"): u32 = "511", "connections", Range::Between(0, INT_MAX), at_start,
            "The number of connections that may wait to be accepted. The operating system's limit \
             (net.core.somaxconn) also applies. Raise it if thousands of clients connect at once, or some of them \
             will be refused.";
        maxclients("maxclients"): u32 = "10000", "connections", Range::Between(1, u32::MAX as u64), mutable,
            "The maximum number of connected clients. Further clients get an error and are disconnected. Each client \
             takes a file descriptor and a few kilobytes. The node raises its open file limit (ulimit -n) to this \
             value plus 1,200 for its own use, as far as it is allowed to. If that is not enough, it starts with a \
             lower maxclients and says so in the log.";
        client_list_scope("client-list-scope"): ClientListScope = "node", "",
            Range::OneOf(ClientListScope::WORDS), mutable,
            "Which clients CLIENT LIST returns on this node. node: its own. cluster: those of all reachable nodes, \
             which BullMQ needs to find its workers. CLIENT KILL and CLIENT UNBLOCK act only on this node's clients \
             in either case.";
        io_threads("io-threads"): u8 = "0", "threads", Range::Between(0, 128), at_start,
            "The number of threads that serve clients and other nodes. 0 chooses half of the available cores, but at \
             most eight, and at most one for every 512 MiB of the memory limit. As in Redis, 1 has the lowest cost \
             per command; a standby thread then takes over while the disk or a large command blocks it. More threads \
             serve more clients in parallel and issue more concurrent reads to a slow disk.";
        proto_max_bulk_len("proto-max-bulk-len"): u64 = "512mb", "bytes", Range::Memory(1 << 20, 2 << 30), mutable,
            "The maximum size of one argument sent by a client. Larger values are refused with an error. A high limit \
             lets one value take N times its size in memory, because it is also in the frames sent to the other home \
             nodes. Regardless of this setting, a value over 512mb is refused if its key has other home nodes, and \
             keys are limited to 32,768 bytes: reads of a longer key find nothing, and writes are refused.";
        client_query_buffer_limit("client-query-buffer-limit"): u64 = "1gb", "bytes", Range::Memory(1 << 20, 64 << 30),
            mutable,
            "The maximum memory for the unanswered requests of one connection. A connection that exceeds it is \
             closed. The limit covers a whole command, so it must fit all the values of an MSET together. A lower \
             value protects the node from clients that send too much.";
        output_limits("client-output-buffer-limit"): OutputLimits =
            "normal 0 0 0 slave 256mb 64mb 60 pubsub 32mb 8mb 60", "", Range::OutputLimits, mutable,
            "Limits on the pushed messages that a client may leave unread. A client is disconnected when it reaches \
             the hard limit, or stays above the soft limit for longer than the given seconds; 0 means no limit. The \
             pubsub class applies to subscribers and MONITOR. Redis's other classes have no effect, because replies \
             never accumulate here. Lower limits protect the node from slow subscribers, but also disconnect those \
             that only pause.";
        request_timeout_ms("request-timeout-ms"): u64 = "1000", "ms", Range::Between(10, 600_000), mutable,
            "How long a coordinator waits for R or W replicas before it replies NOQUORUM. A lower value fails sooner \
             when replicas stall, but abandons writes that would have succeeded; a higher one makes clients wait \
             longer for the error. Six measured round trips between nodes are added to this. A request gets one extra \
             second for every 16 MB that it writes or finds in the coordinator's copy, and for every 4 MB of a \
             collection that it finds there.";
        first_home_timeout_ms("first-home-timeout-ms"): u64 = "200", "ms", Range::Between(20, 60_000), mutable,
            "How long a key's first home may be silent before the next home node takes over its writes. A lower value \
             fails over sooner when a node hangs, but causes more needless takeovers under load, which cost time but \
             change no answer. Three measured round trips between nodes are added to this. A write \
             never waits for more than half of request-timeout-ms. Use the same value on every node.";
        script_timeout_ms("script-timeout-ms"): u64 = "30000", "ms", Range::Between(100, 86_400_000), mutable,
            "How long a Lua script may run before it is stopped. It then returns an error and changes nothing. A script \
             holds its keys for as long as it runs, and SCRIPT KILL stops it sooner.";
        hedge_percentile("hedge-percentile"): u8 = "99", "%", Range::Between(0, 99), mutable,
            "The latency percentile at which a read is hedged; 0 disables hedging. If a replica responds more slowly \
             than this percentile of the last few seconds' responses, the read is also sent to the next replica, and \
             the first response is used. 99 duplicates one read in a hundred and keeps a node that turns slow from \
             slowing reads down. 50 duplicates half of them, which gives the most even latency on nodes with spare \
             capacity.";
        max_siblings("max-siblings"): u32 = "100", "siblings", Range::Between(2, 10_000), mutable,
            "The maximum number of live siblings (concurrent values) of a string, a field or a JSON document. A client \
             write that would add another is refused. Together, they may also take at most half of request_bytes_max in \
             INFO. Clients that never merge siblings reach this limit; raising it makes each read of such a key \
             more expensive. It does not apply to replication and repair.";
        stream_idmp_duration("stream-idmp-duration"): u64 = "100", "s", Range::Between(1, 86_400), mutable,
            "How long a new stream remembers the idempotent ID of an XADD. A later retry adds a second entry. CONFIG \
             SET changes it on all nodes, and they persist it. XCFGSET changes it for an existing stream.";
        stream_idmp_maxsize("stream-idmp-maxsize"): u64 = "100", "entries", Range::Between(1, 10_000), mutable,
            "The most idempotent IDs that a new stream remembers for each producer; the oldest are dropped first. \
             CONFIG SET changes it on all nodes, and they persist it. XCFGSET changes it for an existing stream.";
        bf_error_rate("bf-error-rate"): Fraction = "0.01", "", Range::Fraction, mutable,
            "The false positive rate of a new Bloom filter whose command gives none. A lower rate takes more space. \
             CONFIG SET changes it on all nodes, and they persist it.";
        bf_initial_size("bf-initial-size"): u32 = "100", "items", Range::Between(1, 1 << 30), mutable,
            "The capacity of a new Bloom filter whose command gives none. A filter that outgrows it adds layers, \
             which slow lookups down. CONFIG SET changes it on all nodes, and they persist it.";
        bf_expansion_factor("bf-expansion-factor"): u32 = "2", "", Range::Between(0, 32_768), mutable,
            "The factor by which the layers of a new Bloom filter grow, unless its command gives one. With 0, a full \
             filter refuses further items. CONFIG SET changes it on all nodes, and they persist it.";
        slowlog_log_slower_than("slowlog-log-slower-than"): i64 = "10000", "us", Range::AtLeast(-1), mutable,
            "Commands that take at least this long are recorded in SLOWLOG. The time runs from the start of the \
             command to its reply, including waits for other nodes. 0 records every command, and -1 none. Pipelined \
             commands that run in the same round share its time. A lower value records more, and pushes older entries \
             out sooner.";
        slowlog_max_len("slowlog-max-len"): u64 = "128", "entries", Range::Between(0, i64::MAX as u64), mutable,
            "The number of entries that SLOWLOG keeps; the oldest are dropped first. Each entry takes at most a few \
             kilobytes of memory.";
        audit_commands("audit-commands"): String = "", "", Range::Text(4096), mutable,
            "More commands that get an audit line in the log, written as in ACL rules, such as +del +unlink. Flushes, \
             swaps and changes of users, settings, functions, policies and members always get one. Each line is \
             written before the reply, so frequent commands become slower. CONFIG SET changes it on all nodes, and \
             they persist it.";
        latency_monitor_threshold("latency-monitor-threshold"): u64 = "0", "ms", Range::Between(0, i64::MAX as u64),
            mutable,
            "A command or an fsync of the log that takes at least this long is recorded as a LATENCY event. 0 \
             disables the monitor. A lower value also records routine events, a higher one only outliers.";
        latency_tracking("latency-tracking"): bool = "yes", "", Range::YesNo, mutable,
            "Whether to track the latency of each command, for LATENCY HISTOGRAM and INFO latencystats. Turning it \
             off saves one addition per kind of command in a batch, and 4 KB per kind of command that has ever run.";
        latency_percentiles("latency-tracking-info-percentiles"): Percentiles = "50 99 99.9", "", Range::Percentiles,
            mutable,
            "The percentiles of each command's latency that INFO latencystats shows. Listing more only makes INFO \
             longer.";
        tracking_table_max_keys("tracking-table-max-keys"): u64 = "1000000", "keys",
            Range::Between(0, i64::MAX as u64), mutable,
            "The most keys that this node remembers for CLIENT TRACKING; 0 for no limit. Beyond that, it invalidates \
             keys that have not changed. Each key takes about 100 bytes of memory in addition to its name.";
        notify_keyspace_events("notify-keyspace-events"): KeyspaceEvents = "", "", Range::KeyspaceEvents, mutable,
            "The keyspace events to publish to subscribers on any node; empty for none. It takes Redis's letters: K \
             for __keyspace@0__:key, E for __keyevent@0__:event, and the event classes, such as x for expired keys or \
             A for nearly all. CONFIG SET changes it on all nodes, and they persist it; starting a node with a \
             non-empty value does the same. Each event costs one message to each node with a subscriber.";
        admin_port("admin-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port for HTTP; 0 disables it. It serves the web console, /metrics (Prometheus text format), \
             /healthz (the node is alive) and /readyz (the node can serve clients). protected-mode applies to it as it \
             does to clients. If requirepass is set, /metrics requires it as the password of the default user. If \
             tls-port is set, this port also accepts TLS, with the same certificates.";
        admin_bind("admin-bind"): Vec<String> = "127.0.0.1", "", Range::Hosts, at_start,
            "The addresses on which admin-port listens, in the syntax of bind. If Prometheus runs on another machine, \
             list an address that it can reach.";
        metrics_auth("metrics-auth"): bool = "yes", "", Range::YesNo, mutable,
            "Whether /metrics requires a user's name and password when the default user has a password. Set it to no for \
             scrapers that cannot send one, such as Prometheus with Kubernetes annotations. The metrics contain no keys or \
             values, and protected-mode still applies.";
        console("console"): bool = "yes", "", Range::YesNo, mutable,
            "Whether admin-port serves the web console. The console runs commands as an ACL user, so anyone who can \
             reach admin-port can then do what a client can. Without a password, it serves other machines only at an \
             address in bind. With no, the port serves only metrics and probes.";
        console_hosts("console-hosts"): String = "", "", Range::Text(4096), mutable,
            "More host names under which browsers may open the console, separated by spaces. IP addresses, localhost \
             and the name under which other nodes reach this one always work. Any other name is refused, to prevent DNS \
             rebinding.";
        enable_debug_command("enable-debug-command"): DebugCommand = "no", "", Range::OneOf(DebugCommand::WORDS), at_start,
            "Which clients may run DEBUG. Tests use it to block connections and to leave expired keys in place. no: \
             none. local: clients from 127.0.0.1 or ::1. yes: every client that is allowed to connect.";
        loglevel("loglevel"): LogLevel = "notice", "", Range::OneOf(LogLevel::WORDS), mutable,
            "The lowest severity that is logged to standard error. debug logs every exchange between nodes and slows \
             down a busy node; warning logs only problems that need an operator's attention.";
        log_format("log-format"): LogFormat = "text", "", Range::OneOf(LogFormat::WORDS), mutable,
            "The format of log lines. text is for reading. json writes one object per line, with time, level, message \
             and fields, for log collectors.";
    }
    "Sentinel" {
        sentinel_port("sentinel-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port on which this node acts as a Redis Sentinel, usually 26379; 0 disables it. Sentinel clients \
             ask it which node to use, and move to another when that node fails. Only nodes with this setting are \
             named, so set it on all of them. Such a node also closes its client connections when it cannot reach a \
             quorum, instead of returning errors. If tls-port is set, this port accepts TLS too.";
        sentinel_master_name("sentinel-master-name"): String = "mymaster", "", Range::Word(1, 64), at_start,
            "The name of the master that Sentinel clients ask for. Use the same name on all nodes.";
        sentinel_password("sentinel-password"): String = "", "", Range::Text(512), at_start,
            "The password of sentinel-port, which reveals only the nodes' addresses. If it is empty, that port needs \
             no password, even if requirepass is set. Protected mode refuses other machines if both are empty.";
        sentinel_password_file("sentinel-password-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains sentinel-password. It is read in the same way as requirepass-file.";
        sentinel_spread_clients("sentinel-spread-clients"): bool = "yes", "", Range::YesNo, at_start,
            "Whether Sentinel clients are spread over the nodes by their IP addresses. With no, all of them are sent \
             to the same node. Choose no if the nodes see one client under different addresses, as they may behind \
             NAT. Use the same value on all nodes.";
        sentinel_prefer_closest("sentinel-prefer-closest"): bool = "no", "", Range::YesNo, at_start,
            "Whether each Sentinel client is sent to the node whose announced IP address shares the longest prefix with \
             its own. If each zone has a subnet, clients then stay in their zone, but may be spread unevenly within it. \
             It needs sentinel-spread-clients. Use the same value on all nodes.";
    }
    "TLS" {
        tls_port("tls-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port for Redis clients that use TLS; 0 disables it. Set port to 0 as well to accept only TLS \
             clients.";
        cluster_view_tls_port("cluster-view-tls-port"): PortChoice = "auto", "", Range::PortOrAuto, at_start,
            "The TCP port of the cluster view for TLS clients. auto means tls-port + 1000, and 0 disables it. Over \
             TLS, CLUSTER SLOTS, SHARDS and NODES return the TLS ports of all nodes.";
        tls_cert_file("tls-cert-file"): String = "", "", Range::Text(4096), mutable,
            "This node's certificate in PEM format, followed by any intermediate certificates. This file and the \
             other TLS files are reloaded when they change. If a new file is unusable, the node logs the error and \
             keeps the previous contents.";
        tls_key_file("tls-key-file"): String = "", "", Range::Text(4096), mutable,
            "The private key of tls-cert-file, in PEM format. The file should be readable only by the user that runs \
             the node.";
        tls_key_file_pass("tls-key-file-pass"): String = "", "", Range::Text(512), mutable,
            "The password of tls-key-file, if the key is encrypted (PKCS#8, as written by openssl pkcs8 -topk8).";
        tls_key_file_pass_file("tls-key-file-pass-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains tls-key-file-pass. It is read in the same way as requirepass-file.";
        tls_client_cert_file("tls-client-cert-file"): String = "", "", Range::Text(4096), mutable,
            "The certificate that this node presents when it connects to other nodes. If it is empty, tls-cert-file \
             is used. Set it if your certificates are valid only for servers or only for clients.";
        tls_client_key_file("tls-client-key-file"): String = "", "", Range::Text(4096), mutable,
            "The private key of tls-client-cert-file, in PEM format. The two must be set together.";
        tls_client_key_file_pass("tls-client-key-file-pass"): String = "", "", Range::Text(512), mutable,
            "The password of tls-client-key-file, if the key is encrypted (PKCS#8).";
        tls_client_key_file_pass_file("tls-client-key-file-pass-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains tls-client-key-file-pass. It is read in the same way as requirepass-file.";
        tls_ca_cert_file("tls-ca-cert-file"): String = "", "", Range::Text(4096), mutable,
            "The certificates of the certificate authorities (CAs) that sign client and node certificates, in PEM \
             format. It is required unless tls-auth-clients is no. A self-signed certificate may serve as its own CA.";
        tls_ca_cert_dir("tls-ca-cert-dir"): String = "", "", Range::Text(4096), mutable,
            "A directory of files with CA certificates. It may be combined with tls-ca-cert-file.";
        tls_auth_clients("tls-auth-clients"): TlsAuthClients = "yes", "", Range::OneOf(TlsAuthClients::WORDS), mutable,
            "Whether clients must present a certificate signed by a trusted CA. yes: they must. optional: they may, \
             and an invalid one is refused. no: they are not asked for one.";
        tls_protocols("tls-protocols"): String = "", "", Range::Text(512), mutable,
            "The enabled TLS versions: TLSv1.2, TLSv1.3, or both separated by a space. Empty enables both. Older \
             versions are insecure and not supported.";
        tls_ciphers("tls-ciphers"): String = "", "", Range::Text(4096), mutable,
            "The TLSv1.2 ciphers, in OpenSSL's syntax. Empty enables all supported ciphers, which are those with \
             forward secrecy and authenticated encryption (ECDHE with AES-GCM or ChaCha20-Poly1305).";
        tls_ciphersuites("tls-ciphersuites"): String = "", "", Range::Text(4096), mutable,
            "The TLSv1.3 cipher suites, separated by colons. Empty enables all three (AES-GCM with 256 and 128 bits, \
             and ChaCha20-Poly1305).";
        tls_prefer_server_ciphers("tls-prefer-server-ciphers"): bool = "no", "", Range::YesNo, mutable,
            "Whether the order of tls-ciphers and tls-ciphersuites takes precedence over the client's order.";
        tls_cluster("tls-cluster"): TlsCluster = "no", "", Range::OneOf(TlsCluster::WORDS), at_start,
            "Whether nodes use TLS with each other. Each node presents a certificate signed by a CA in \
             tls-ca-cert-file or tls-ca-cert-dir; the names in certificates are not checked. optional uses TLS with \
             the nodes that support it, and also accepts nodes without it. To switch a running cluster, do a rolling \
             restart with optional, then another with the value you want.";
    }
    "Storage" {
        dir("dir"): PathBuf = "./data", "", Range::Path, at_start,
            "The data directory, which holds this node's replicas and its identity. It is created if missing, and \
             locked while the node runs. A directory belongs permanently to one node of one cluster; a node that \
             starts with an empty one is a new member.";
        storage_engine("storage-engine"): StorageEngine = "fjall", "", Range::OneOf(StorageEngine::WORDS), at_start,
            "Where replicas are stored: fjall (on disk) or memory. The disk engine is Dynamis's own LSM tree; it is \
             named after the fjall library, whose database holds only hints and metadata. memory loses its data when \
             the process exits, which suits tests and clusters that are only a cache. All nodes of a cluster should \
             use the same engine.";
        appendfsync("appendfsync"): AppendFsync = "always", "", Range::OneOf(AppendFsync::WORDS), mutable,
            "When the write-ahead log is fsynced. always: before each reply, so OK means that the write is on the \
             disks of W nodes. everysec: once a second, and no: when the operating system decides to. With these two, \
             a power failure of two home nodes, or of a single node, can lose acknowledged writes, and a node that has \
             lost power must first merge the other copies. Killing the process loses nothing in any mode.";
        free_space_min_bytes("free-space-min-bytes"): u64 = "256mb", "bytes", Range::Memory(0, 1 << 50), mutable,
            "The minimum free space on the file system of dir. Below it the node refuses writes from clients and from \
             other nodes, and fallback nodes take its place. Reads continue, and writes resume once there is space \
             again. The reserve leaves space for the work that reclaims space. With 0, writes continue until the disk \
             is full.";
        maxmemory("maxmemory"): u64 = "0", "bytes", Range::Memory(0, 1 << 60), mutable,
            "The most memory that the node uses, but at least 256mb; 0 means the machine's memory or the cgroup limit. \
             The caches and buffers are sized from it when the node starts. Data is stored on disk, so this never \
             causes a write to be refused. A key is evicted only under maxdisk.";
        maxmemory_policy("maxmemory-policy"): EvictionPolicy = "noeviction", "", Range::OneOf(EvictionPolicy::WORDS), mutable,
            "Which keys are evicted when the store approaches maxdisk. noeviction: none. The volatile policies evict \
             only keys with an expiry time. lru evicts the least recently used keys, and lfu the least frequently \
             used ones. This setting applies to the whole cluster: CONFIG SET, or a node that starts with a value, \
             changes it on all nodes, and a node that starts after its value was removed restores noeviction.";
        maxdisk("maxdisk"): u64 = "0", "bytes", Range::Memory(0, 1 << 62), mutable,
            "The disk space that an evicting maxmemory-policy allows this node. 0 means no limit, unless the \
             node's own file or flags give both maxmemory and an evicting policy; it then starts with four times \
             maxmemory. At 85% of it, the node evicts keys until about 60% is left. If it is at least \
             256mb and is set when the node starts, disk use stays within 1.5 times this value. With noeviction it has \
             no effect. The replaced data that a running backup or export keeps on disk does not count.";
        memtable_bytes("memtable-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 30), at_start,
            "The size at which a memtable is flushed to an SSTable. Memtables can take up to four times this much \
             memory. 0 means a quarter of the memory for records, between 24mb and 128mb, or less if the memory limit \
             is below 1.5gb. A higher value rewrites data on disk less often, but makes crash recovery slower. A very \
             low value (64kb) produces small tables, which is useful for testing how a large store behaves.";
        cache_bytes("cache-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 40), at_start,
            "The memory for read caches: recently read or written records, and the blocks and Bloom filters of \
             SSTables. 0 means a quarter of the memory available to the process (the machine's memory or the cgroup \
             limit); set it lower if several nodes share a machine. A larger cache avoids cold reads, which cost \
             about six times as much as cached ones. INFO shows the size in use, and docs/sizing.md gives the total \
             for the process. An additional budget of half this size (at least 64mb, or an eighth of the memory if \
             that is less) is for large values (64kb or more) in transit: requests, replies, and copies to and from \
             other nodes. When that budget is exhausted, requests wait for up to a minute and then fail with an OOM \
             error, having changed nothing. One client and one copy at a time may exceed it.";
        index_bytes("index-bytes"): u64 = "0", "bytes", Range::Memory(0, 1 << 40), at_start,
            "The memory for cached pages of large collections, in addition to cache-bytes. Hashes, sets, sorted sets \
             and lists of 8kb or more are stored in pages. A cached member takes its own size plus 200 bytes, or in a \
             sorted set twice its size plus 280 bytes. 0 means half of cache-bytes, but at least 256mb or an eighth \
             of the memory available to the process, whichever is less. When the cache is full, the least recently \
             used pages are evicted; a command must then read its page again, and a change must write it. Raise this \
             if pages_read in INFO grows quickly.";
    }
    "Cluster" {
        cluster_port("cluster-port"): u16 = "0", "", Range::Between(0, 65535), at_start,
            "The TCP port for connections from other nodes (the cluster bus); 0 means port + 10000. Firewalls must \
             let the nodes reach each other on this port.";
        cluster_announce_ip("cluster-announce-ip"): String = "", "", Range::Host, mutable,
            "The address that this node announces to other nodes and to clients. If it is empty, the node announces \
             the first address of bind or, if that is a wildcard, the local address of its connections with other \
             nodes. Set it behind NAT, or to choose one network on a machine that has several. A wrong address makes \
             the node unreachable until it is corrected. A change is sent to all nodes immediately, and they \
             reconnect.";
        cluster_announce_hostname("cluster-announce-hostname"): String = "", "", Range::HostName, mutable,
            "A host name that CLUSTER SLOTS, SHARDS and NODES return along with this node's address; empty for none. \
             It is for clients that prefer to connect by name, for example to verify certificates.";
        cluster_preferred_endpoint_type("cluster-preferred-endpoint-type"): EndpointType = "ip", "",
            Range::OneOf(EndpointType::WORDS), mutable,
            "How this node names all nodes in CLUSTER SLOTS, SHARDS, MOVED and on the Sentinel port. ip: by address. \
             hostname: by their cluster-announce-hostname, which TLS clients can verify, or by address if they have \
             none. unknown-endpoint: by port only, so that cluster clients keep the host that they connected to; \
             Sentinel clients get the address. Use the same value on all nodes.";
        cluster_announce_port("cluster-announce-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The client port that CLUSTER SLOTS, SHARDS and NODES return for this node. 0 means cluster-view-port, or \
             port if the cluster view is disabled. Set it if NAT changes ports.";
        cluster_announce_bus_port("cluster-announce-bus-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The bus port that this node announces to other nodes; 0 means cluster-port. Set it if NAT changes ports. \
             A change is sent to all nodes immediately, and they reconnect.";
        cluster_view_port("cluster-view-port"): PortChoice = "auto", "", Range::PortOrAuto, at_start,
            "The TCP port for Redis Cluster client libraries (the cluster view). auto means port + 1000, and 0 \
             disables it. It serves the same data as port, but behaves like Redis Cluster: each slot has a master \
             (its first reachable home node); SCAN, KEYS, DBSIZE and RANDOMKEY cover only the slots that this node is \
             master of; requests for other slots get MOVED; and only database 0 exists. CLUSTER SLOTS, SHARDS and \
             NODES announce this port on both ports, or announce port if this is 0. Firewalls must let cluster \
             clients reach it.";
        slot_map_on_port("slot-map-on-port"): bool = "yes", "", Range::YesNo, mutable,
            "Whether port, tls-port and unixsocket answer CLUSTER INFO, SLOTS, SHARDS and NODES. With no, they refuse \
             them as a standalone Redis does, so that JuiceFS, rueidis and StackExchange.Redis do not take them for a \
             cluster. Cluster clients must then be given the addresses of the cluster view. In a redis.conf without \
             cluster-enabled yes, the default is no.";
        cluster_view_events("cluster-view-events"): ClusterViewEvents = "all", "", Range::OneOf(ClusterViewEvents::WORDS),
            mutable,
            "Which keyspace events the subscribers of this node's cluster view receive. all: those of the whole \
             cluster. own: only those of the slots that this node is master of, as in Redis Cluster. Set own on \
             every node if applications subscribe at every master, or they receive each event once per node.";
        cluster_announce_tls_port("cluster-announce-tls-port"): u16 = "0", "", Range::Between(0, 65535), mutable,
            "The port of this node that is announced to TLS clients. 0 means cluster-view-tls-port, or tls-port if \
             that is disabled. Set it if NAT changes ports.";
        shutdown_drain_ms("shutdown-drain-ms"): u64 = "500", "ms", Range::Between(0, 60_000), mutable,
            "How long a stopping node redirects its cluster view clients (MOVED) and Sentinel clients (+switch-master) \
             before it closes their connections. It stops immediately if there are no such clients or no other nodes. \
             A higher value gives mostly idle clients time to be redirected; 0 disconnects them.";
        cluster_name("cluster-name"): String = "dynamis", "", Range::Word(1, 64), at_start,
            "The name of the cluster. Nodes with different names refuse each other, so a wrong seed cannot merge two \
             clusters. A data directory remembers its cluster. Give each cluster its own name.";
        copied_from("copied-from"): String = "", "", Range::Word(0, 64), at_start,
            "The name of the cluster from which the data directory was copied. The directory then moves to the \
             separate cluster that cluster-name names, and can no longer reach the original. Set both on all copies, \
             for example in a restore drill. It is ignored once the directory has moved.";
        cluster_secret("cluster-secret"): String = "", "", Range::Text(512), at_start,
            "The shared secret with which nodes authenticate each other. They prove that they know it in the \
             handshake, and use it to encrypt all later traffic. If it is empty, anyone who can reach the bus port \
             may join a cluster without a password, and no node may join one with a password. \
             It must be the same on all nodes.";
        cluster_secret_file("cluster-secret-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains cluster-secret. It is read in the same way as requirepass-file.";
        previous_cluster_secret("previous-cluster-secret"): String = "", "", Range::Text(512), at_start,
            "A second secret that this node accepts while cluster-secret is being replaced. Restart each node in turn \
             with the new secret in cluster-secret and the old one here. Then restart each node without this setting. \
             If the cluster has had no secret, give the word none as the old one.";
        previous_cluster_secret_file("previous-cluster-secret-file"): String = "", "", Range::Text(4096), at_start,
            "A file that contains previous-cluster-secret. It is read in the same way as requirepass-file.";
        seeds("seeds"): Vec<String> = "", "", Range::Endpoints, at_start,
            "The bus addresses (host:cluster-port) of the nodes through which a node with an empty directory joins. \
             Names are resolved again on each attempt. If the list is empty, the node founds a cluster of one. Give \
             all nodes of a new cluster the same list: the first seed founds the cluster once all the others have \
             responded that they have none. List at least three, so that a seed that loses its directory cannot found \
             a second cluster. It is also used to find nodes whose addresses have changed.";
        replace("replace"): String = "", "", Range::Word(0, 40), at_start,
            "The id of a dead node whose place in the ring this node takes when it first joins. It gets the same \
             partitions, and no other data moves. If this is empty, the node gets a new place. It is ignored once the \
             node is a member. DYN.MEMBERS shows the ids.";
        zone("zone"): String = "", "", Range::Word(0, 64), mutable,
            "This node's failure domain, such as a rack, a room or an availability zone. The replicas of a key are \
             spread over as many zones as possible. Set it on all nodes or on none; a node without a zone counts as a \
             zone of its own.";
        weight("weight"): u32 = "1", "", Range::Between(1, 1000), mutable,
            "This node's share of the data, relative to the weights of the other nodes. A node of weight 2 stores \
             twice as many partitions as a node of weight 1. Raise it on larger machines.";
        partitions("partitions"): u16 = "256", "partitions", Range::PowerOfTwo(16384), by_split,
            "The number of partitions, which are the unit of placement and repair. A joining node uses the cluster's \
             number. More partitions balance a large cluster more evenly, but each costs memory and messages. Use at \
             least ten per node.";
        exchange_interval_ms("exchange-interval-ms"): u64 = "1000", "ms", Range::Between(10, 86_400_000), mutable,
            "How often this node runs anti-entropy, comparing its replicas with each other node in turn. A node that \
             comes back is compared within this interval. A comparison that finds no differences costs a few \
             kilobytes. A lower value finds stale replicas sooner; a higher one reduces the load on small nodes.";
        background_latency_target_ms("background-latency-target-ms"): u64 = "50", "ms", Range::Between(1, 60_000), mutable,
            "Background repair slows down while the 99th percentile of client latency exceeds this. The combined rate \
             of handoff, anti-entropy, rebuilding and garbage collection is then halved every second, down to 1/32 of \
             background-bytes-per-s-max. A lower value favours clients on a busy node; a higher one repairs replicas \
             sooner.";
        background_bytes_per_s_max("background-bytes-per-s-max"): u64 = "64mb", "bytes", Range::Memory(64 << 10, 64 << 30),
            mutable,
            "The maximum combined bytes per second of handoff, anti-entropy, rebuilding and garbage collection. The \
             full rate applies while this work does not slow clients down. A lower value leaves more disk and network \
             bandwidth for clients; a higher one lets a returning node catch up sooner.";
        scrub_interval_ms("scrub-interval-ms"): u64 = "604800000", "ms", Range::Between(0, 31_536_000_000), mutable,
            "How often the scrub reads all of this node's data to find damaged files. The default is one week, and 0 \
             turns the scrub off. Lower finds damage sooner; higher saves disk reads.";
        probe_period_ms("probe-period-ms"): u64 = "400", "ms", Range::Between(20, 60_000), at_start,
            "How often the failure detector probes another node, taking each in turn. A lower value detects \
             unresponsive nodes sooner, but sends more packets and causes more false alarms on busy machines. A \
             refused connection or late responses are noticed immediately in any case. Long links lengthen the \
             period. INFO shows the resulting detection time as failure_detection_ms_max. A node also sends its \
             periodic reports to at most 40 nodes per period, so a higher value slows garbage collection in a large \
             cluster. Use the same value on all nodes.";
        suspicion_timeout_ms("suspicion-timeout-ms"): u64 = "1200", "ms", Range::Between(20, 600_000), at_start,
            "How long a suspected node has to refute the suspicion before it is marked as down. A lower value detects \
             unresponsive nodes sooner; a higher one tolerates longer pauses and flapping links. After half of this \
             time without a quorum, but at least 500 ms, a node reports that it is not ready. Use the same value on \
             all nodes.";
        auto_forget_after_ms("auto-forget-after-ms"): u64 = "0", "ms", Range::Between(0, 2_592_000_000), mutable,
            "How long a node may be down before the others forget it and restore its copies. 0 means never. They do \
             so only if no other node is down, it is not the last of its zone, no acknowledged write is lost, and N \
             nodes with enough disk space remain. A forgotten node returns as a new, empty node and copies its share \
             again, so allow for your longest maintenance. Use the same value on all nodes. If every database has \
             strict quorums, two dead nodes that share no partition are forgotten too.";
        auto_forget_below_n("auto-forget-below-n"): bool = "no", "", Range::YesNo, mutable,
            "Whether auto-forget-after-ms may also leave N - 1 nodes, or remove the last node of a zone. This lets a \
             cluster of three nodes heal. It never lowers R, W or a majority, and does not apply to a cluster with \
             regions. The forgotten node can no longer restore a quorum if a second node fails. Use the same value on \
             all nodes.";
        auto_confirm_upgrade("auto-confirm-upgrade"): bool = "yes", "", Range::YesNo, mutable,
            "Whether an upgrade is confirmed as soon as every node runs the new release. Until it is confirmed, any \
             node can return to the previous release. If one node has no, the whole cluster waits for \
             DYN.CONFIRMUPGRADE, and does not use the features that need the new release's formats.";
        hint_ttl_ms("hint-ttl-ms"): u64 = "10800000", "ms", Range::Between(100, 2_592_000_000), mutable,
            "How long this node keeps a hint, the per-key record of a copy that it holds for a home node that is \
             down. The copy itself stays after its hint expires, but must be found by scanning all copies when the \
             home node returns, which is slower than hinted handoff. A higher value makes recovery from a long outage \
             cheaper.";
        hint_bytes_max("hint-bytes-max"): u64 = "1gb", "bytes", Range::Memory(1 << 10, 1 << 40), mutable,
            "The maximum bytes of copies for which this node keeps hints, per home node that is down. Further copies \
             are still stored, and are found by scanning all copies when the home node returns; no client is refused \
             because of this limit. A higher value makes recovery from a long outage cheaper; a lower one limits the \
             space for hints on small nodes.";
        max_clock_drift_ms("max-clock-drift-ms"): u64 = "500", "ms", Range::Between(1, 86_400_000), mutable,
            "The maximum tolerated difference between the clocks of two nodes. A node whose clock is more than half \
             of this from the median of all nodes' clocks uses the median instead, and a timestamp that is merely \
             received cannot pull a node further ahead. A node that is off by more than the full value is named in \
             the log and in INFO. This needs at least three nodes. A higher value tolerates worse clocks; a lower one \
             keeps a wrong clock from winning between concurrent writes, and keeps expiry accurate.";
    }
    "Replication: the policy of every database, unless its [[database]] table overrides it. A policy is the \
     same on all nodes. If you edit or remove one of these settings, the node's next start changes the policy for the \
     whole cluster, or fails and says why. In a cluster of several nodes, change n, r and w with DYN.DATABASE first. \
     An unedited setting does not undo DYN.DATABASE. CONFIG GET shows the policy of the selected database" {
        n("n"): u8 = "3", "copies", Range::Between(1, 16), by_database,
            "N: the number of replicas of each key, each on a different node. A cluster with fewer nodes keeps one on \
             each node. A higher value survives more simultaneous failures, but multiplies disk usage and traffic.";
        r("r"): u8 = "2", "replicas", Range::Between(1, 16), by_database,
            "R: the number of replicas that must respond to a read. With R + W > N a read sees every write \
             acknowledged before it, as long as the home nodes respond. A lower value makes reads faster but more \
             often stale; a higher one makes them slower, and they fail sooner when nodes are down.";
        w("w"): u8 = "2", "replicas", Range::Between(1, 16), by_database,
            "W: the number of replicas that must acknowledge a write. With 1 the database is always writeable, but a \
             write depends on one node until the others have it. With N a write fails as soon as one home node is \
             down, unless sloppy finds a fallback node.";
        dw("dw"): u8 = "0", "replicas", Range::Between(0, 16), by_database,
            "DW: with any value above 0, all W replicas fsync a write before they acknowledge it, even on nodes \
             whose appendfsync is not always. With 0, appendfsync decides.";
        sloppy("sloppy"): bool = "yes", "", Range::YesNo, by_database,
            "Whether to use sloppy quorums. yes: while home nodes are down, fallback nodes take their place and hand \
             the writes back later. They count toward the quorums of DYN.GET, DYN.SET and DYN.DEL, and of a best-effort \
             database. no: there are no fallback nodes, so all requests fail when too many home nodes are down.";
        conflict("conflict"): Conflict = "siblings", "", Range::OneOf(Conflict::WORDS), by_database,
            "How concurrent writes to one key are resolved. siblings: all values are kept until a write that has seen \
             them replaces them (DYN.GET, then DYN.SET with its context). newest: the write with the later timestamp \
             wins, and the other is lost.";
        best_effort("best-effort"): BestEffort = "auto", "", Range::OneOf(BestEffort::WORDS), by_database,
            "What a Redis command does without a majority of its keys' home nodes. no: it is refused. yes: fallback \
             nodes count, unreachable keys look absent, and transactions run without isolation. \
             auto: yes if R or W is below a majority of N and there are no regions, and otherwise no.";
        first_homes("first-homes"): FirstHomes = "auto", "", Range::OneOf(FirstHomes::WORDS), by_database,
            "Which home node runs a key's writes. shared: the same one for all keys with the same home nodes, so that \
             transactions on them take one round trip. spread: each of them in turn, which balances the load. auto: \
             shared in a cluster of three nodes, and spread in any other.";
        reads("reads"): Reads = "quorum", "", Range::OneOf(Reads::WORDS), by_database,
            "How Redis commands read. quorum: from R replicas. leased: any home node answers by itself, but writes take \
             one more round trip and pause for about 110 ms when a node fails, and the clocks must run at nearly the same \
             rate. It needs two to nine nodes and no regions.";
    }
}
