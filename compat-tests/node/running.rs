//! Running the process: signals, flags, configuration files, and the log.

use crate::harness::certificates::Authority;
use crate::harness::clients::run;
use crate::harness::cluster::Cluster;
use crate::harness::node::{binary, command, is_serving};
use crate::harness::permits::Permit;
use crate::harness::ports::free_port;
use crate::harness::resp::Connection;
use crate::harness::wait;
use rustix::process::{Pid, Signal, kill_process};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Stdio};
use tempfile::TempDir;

/// A node started with a literal command line. Nothing reads its standard error, as after a terminal is closed.
struct Process {
    child: Child,
    address: SocketAddr,
    _dir: TempDir,
    _permit: Permit,
}

impl Process {
    fn start(flags: &[&str]) -> Process {
        let (permit, dir, port) = (Permit::take(1), tempfile::tempdir().unwrap(), free_port());
        let mut command = command(None);
        command.args(flags).arg("--dir").arg(dir.path()).stderr(Stdio::piped());
        command.args(["--port", &port.to_string(), "--cluster-port", &free_port().to_string()]);
        let mut child = command.args(["--cluster-view-port", "0"]).spawn().unwrap();
        drop(child.stderr.take());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        wait::until("the node answers", 30, || {
            assert_eq!(child.try_wait().unwrap(), None, "the node exited with {flags:?}");
            is_serving(address)
        });
        Process { child, address, _dir: dir, _permit: permit }
    }

    fn connect(&self) -> Connection {
        Connection::open(self.address).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Tests the harness, because no command makes a node panic.
#[test]
#[should_panic(expected = "a node panicked")]
fn a_panic_in_the_log_fails_the_test() {
    let cluster = Cluster::prepared(2, &[], None);
    for node in &cluster.nodes {
        std::fs::write(&node.log, "ERROR a thread panicked; this is a bug, please report it: injected\n").unwrap();
    }
}

/// Returns the error of a start that must fail.
fn refusal(arguments: &[&str]) -> String {
    let printed = run(&binary().to_string_lossy(), arguments);
    // An error that is found during the start follows the first lines of the log.
    let mut lines =
        printed.errors.lines().skip_while(|line| line.contains(" starting Dynamis ") || line.contains(" is slow"));
    assert!(
        !printed.well && lines.next().is_some_and(|line| line.starts_with("dynamis-server: ")),
        "{arguments:?}: {printed:?}"
    );
    printed.errors
}

/// Returns the error of a start with a configuration file whose name has this ending.
fn refusal_of_file(ending: &str, content: impl AsRef<[u8]>) -> String {
    let file = tempfile::NamedTempFile::with_suffix(ending).unwrap();
    std::fs::write(&file, content).unwrap();
    refusal(&[&file.path().to_string_lossy()])
}

#[test]
fn sighup_sigpipe_and_a_closed_log_do_not_stop_a_node() {
    let mut node = Process::start(&[]);
    let pid = Pid::from_child(&node.child);
    for signal in [Signal::HUP, Signal::PIPE, Signal::HUP] {
        kill_process(pid, signal).unwrap();
        node.connect().done("SET k v");
    }
    kill_process(pid, Signal::TERM).unwrap();
    assert!(wait::found("the node stops", 20, || node.child.try_wait().unwrap()).success());
}

#[test]
fn flag_values_may_begin_with_a_dash() {
    let flags = ["--requirepass=-sesame", "--cluster-secret", "--sesame", "--slowlog-log-slower-than", "-1"];
    let node = Process::start(&flags);
    let mut client = node.connect();
    client.done("AUTH -sesame");
    assert_eq!(client.run("CONFIG GET slowlog-log-slower-than").field("slowlog-log-slower-than").text(), "-1");
}

#[test]
fn flags_take_several_words_and_may_be_repeated() {
    let line = "--bind 127.0.0.1 -::1 --timeout 5 --timeout 700 --save 60 1 --save= --user default off \
        --user alice on >sesame ~* +@all -get --client-output-buffer-limit pubsub 1 2 3 \
        --client-output-buffer-limit replica 4 5 6";
    let node = Process::start(&line.split(' ').collect::<Vec<_>>());
    let mut client = node.connect();
    assert!(client.run("SET k v").error().starts_with("NOAUTH"), "the first --user still counts");
    client.done("AUTH alice sesame");
    assert!(client.run("GET k").error().starts_with("NOPERM"));
    let settings = client.run("CONFIG GET *");
    assert_eq!(settings.field("bind").text(), "127.0.0.1 -::1");
    assert_eq!(settings.field("timeout").text(), "700");
    let limits = settings.field("client-output-buffer-limit").text();
    assert!(limits.contains("4 5 6") && limits.contains("pubsub 1 2 3"), "{limits}");
    let shown = std::fs::read_to_string(format!("/proc/{}/cmdline", node.child.id())).unwrap();
    assert!(shown.contains("--timeout") && !shown.contains("sesame"), "{shown}");
}

#[test]
fn a_misplaced_secret_is_not_printed() {
    let port = free_port().to_string();
    let key = "-----BEGIN PRIVATE KEY-----\nsesame\n-----END PRIVATE KEY-----";
    let authority = Authority::new();
    let mut errors = Vec::new();
    for arguments in [
        &["--requirepass", "open", "sesame"][..],
        &["--requirepass open sesame"],
        &["--requirepas sesame"],
        &["--requirepass:sesame"],
        &["-requirepass=sesame"],
        &["requirepass=sesame"],
        &["--dir", "--requirepass", "sesame"],
        &["--port", "7000 --requirepass sesame"],
        &["--seeds", "redis://default:sesame@127.0.0.1:1"],
        &["redis://:sesame@127.0.0.1:1"],
        &["--dev-cluster", "3 --cluster-secret sesame"],
        &["--tls-port", &port, "--tls-cert-file", &authority.file(), &format!("--tls-key-file={key}")],
    ] {
        errors.push(refusal(arguments));
    }
    for text in ["requirepass = 77777777777777777777", "requirepass = sesame", "port = 1\nrequirepass sesame"] {
        errors.push(refusal_of_file(".toml", text));
    }
    errors.retain(|error| error.contains("sesame") || error.contains("7777777"));
    assert_eq!(errors, [""; 0]);
}

#[test]
fn a_configuration_file_in_the_wrong_format_gets_a_specific_error() {
    for (ending, content, cause) in [
        (".conf", &b"# Redis\nport 6379\nloadmodule x\n"[..], "line 3: loadmodule: only rejson.so and redisbloom.so"),
        (".conf", b"dir = \"data\"\n", "line 1: this line is in TOML"),
        (".conf", b"# caf\xe9\nzone caf\xe9\n", "line 2: a value is not UTF-8"),
        (".conf", b"tls-replication yes\n", "line 1: tls-replication: "),
        (".conf", b"requirepass \"sesame \"\n", "line 1: requirepass (hidden) ends in a space"),
        (".toml", b"port = 7001\ntimeout 5\n", "line 2: this line has the syntax of a Redis configuration file"),
        (".txt", b"timeout 5\n", "rename a redis.conf to end in .conf"),
        (".toml", "port =\u{a0}1\n".as_bytes(), "non-breaking"),
        (".toml", b"p\0o\0r\0t\0=\x001\0", "line 1: this line is not UTF-8"),
        (".toml", b"# caf\xe9\nrequirepass = 'caf\xe9'\n", "requirepass: a value is not UTF-8"),
        (".toml", b"requirepass = true\n", "requirepass takes a text"),
        (".toml", b"unixsocketperm = 0o660\n", "write only the octal digits"),
    ] {
        let error = refusal_of_file(ending, content);
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn text_from_a_client_cannot_start_a_log_line() {
    let (authority, port) = (Authority::new(), free_port().to_string());
    let identity = authority.sign("node");
    let cluster = Cluster::single(&[
        ("tls-port", &port),
        ("cluster-view-tls-port", "0"),
        ("tls-auth-clients", "no"),
        ("tls-cert-file", &identity.certificate),
        ("tls-key-file", &identity.key),
    ]);
    let mut client = cluster.connect(0);
    for format in ["text", "json"] {
        client.done(&format!("CONFIG SET log-format {format}"));
        // The node logs the path that it cannot read.
        assert!(client.ask(&["CONFIG", "SET", "tls-cert-file", "/a\nforged\rforged\u{2028}forged"]).is_error());
    }
    let log = cluster.nodes[0].log();
    assert_eq!(log.matches("forged").count(), 6, "{log}");
    assert!(!log.split(['\n', '\r', '\u{2028}']).any(|line| line.starts_with("forged")), "{log}");
}

/// The Kubernetes manifest reuses a volume only if it contains the `removed` marker file.
#[test]
fn a_node_that_crashed_while_leaving_still_marks_its_directory() {
    let mut cluster = Cluster::start(2, &[("n", "1"), ("r", "1"), ("w", "1")]);
    let node = &mut cluster.nodes[1];
    node.connect().done("DYN.LEAVE");
    assert!(node.wait_until_ended().success());
    let marker = node.dir.join("removed");
    std::fs::remove_file(&marker).unwrap();
    node.start();
    node.wait_until_ended();
    assert!(marker.exists());
}

#[test]
fn call_warns_of_its_own_options_after_the_command() {
    let cluster = Cluster::single(&[]);
    let url = format!("redis://{}", cluster.nodes[0].address);
    let call = |words: &[&str]| command(None).args(["call", "--to", &url]).args(words).output().unwrap();
    let warns = |words: &[&str]| {
        let output = call(words);
        assert!(output.status.success());
        String::from_utf8_lossy(&output.stderr).contains("follows the command")
    };
    assert!(!warns(&["RPUSH", "key", "--other"]) && !warns(&["--", "RPUSH", "key", "--to"]));
    assert!(warns(&["RPUSH", "key", "--to=x"]) && warns(&["RPUSH", "key", "--json"]));
    let pushed = cluster.connect(0).done("LRANGE key 0 -1");
    assert_eq!(pushed.to_string(), r#"["--other", "--to", "--to=x", "--json"]"#);
}

#[test]
fn help_starts_with_the_subcommands_and_a_mistyped_one_gets_a_suggestion() {
    let output = |word: &str| {
        let output = command(None).arg(word).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let ((_, summary), (is_success, subcommands)) = (output("-h"), output("help"));
    let listed = subcommands.split("Commands:\n").nth(1).expect("a list").lines().take_while(|line| !line.is_empty());
    for name in listed.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help") {
        assert!(is_success && summary.lines().next().unwrap().contains(name), "{name} is missing in {summary}");
    }
    assert!(matches!(output("migrat"), (false, message) if message.contains("did you mean migrate?")));
    assert!(matches!(output("migrat.toml"), (false, message) if !message.contains("did you mean")));
}

#[test]
fn the_first_log_line_names_the_version_and_the_directory() {
    let cluster = Cluster::single(&[]);
    let (log, dir) = (cluster.nodes[0].log(), cluster.nodes[0].dir.to_str().unwrap());
    let first = log.lines().next().unwrap();
    assert!(first.contains(env!("CARGO_PKG_VERSION")) && first.contains(dir), "{first}");
}
