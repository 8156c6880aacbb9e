//! Real clients work unchanged: redis-cli, redis-benchmark, redis-py, node-redis, ioredis, Rust's redis and fred, redis-rb, phpredis,
//! Valkey GLIDE.

use crate::harness::clients::{
    folder, node, node_with, older_python, php, python, redis_benchmark, redis_cli, ruby, rust,
};
use crate::harness::cluster::Cluster;
use crate::harness::regions::World;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| node.address.to_string()).collect()
}

fn with<'a>(first: &[&'a str], addresses: &'a [String]) -> Vec<&'a str> {
    first.iter().copied().chain(addresses.iter().map(String::as_str)).collect()
}

/// redis-cli: single commands, another database, RESP3, standard input and its repeating modes.
#[test]
fn redis_cli_works() {
    let cluster = Cluster::start(3, &[]);
    let address = cluster.nodes[0].address;
    let cli = |arguments: &[&str]| redis_cli(address, arguments).expect_well("redis-cli");
    assert_eq!(cli(&["SET", "cli", "hello world"]), "OK\n");
    assert_eq!(cli(&["GET", "cli"]), "hello world\n");
    assert_eq!(cli(&["-3", "GET", "cli"]), "hello world\n");
    assert_eq!(cli(&["-n", "4", "GET", "cli"]), "\n");
    assert_eq!(cli(&["--no-raw", "MGET", "cli", "none"]), "1) \"hello world\"\n2) (nil)\n");
    assert_eq!(cli(&["-r", "3", "PING"]), "PONG\nPONG\nPONG\n");
    assert!(cli(&["GET"]).starts_with("ERR wrong number of arguments for 'get' command"));
    assert!(!redis_cli(address, &["-e", "GET"]).well, "-e makes an error reply an exit code");
    assert_eq!(cli(&["DYN.SET", "sib", "one"]).trim().len(), cli(&["DYN.DEL", "sib"]).trim().len());
    assert!(cli(&["INFO", "server"]).contains("redis_version:8."));
    assert!(cli(&["-c", "GET", "cli"]).contains("hello world"));
    assert!(cli(&["DYN.EXPLAIN", "cli"]).contains("home"));
    let check = cli(&["--cluster", "check", &cluster.nodes[0].view.to_string()]);
    assert!(check.contains("All 16384 slots covered") && check.contains("All nodes agree"), "{check}");
    let docs = cli(&["--no-raw", "COMMAND", "DOCS", "dyn.get"]);
    assert!(docs.contains("summary"), "{docs}");
}

/// redis-cli on a terminal: hints, help, another database, a transaction, and entering and leaving subscriber mode.
#[test]
fn redis_cli_works_interactively() {
    let cluster = Cluster::start(3, &[]);
    python("interactive.py", &[&cluster.nodes[0].address.to_string()]);
}

/// Runs each of redis-cli's monitoring and scanning modes briefly, and checks its output.
#[test]
fn redis_cli_monitoring_modes_work() {
    let cluster = Cluster::start(3, &[]);
    let address = cluster.nodes[0].address;
    cluster.connect(0).done("SET large 0123456789012345678901234567890123456789");
    (0..50).for_each(|at| drop(cluster.connect(0).done(&format!("SET small:{at} v"))));
    let cli = |arguments: &[&str]| redis_cli(address, arguments).expect_well("redis-cli");
    assert!(cli(&["--bigkeys"]).contains("Biggest string found '\"large\"' has 40 bytes"));
    assert!(cli(&["--memkeys"]).contains("Biggest string found '\"large\"' has"));
    let mut reader = cluster.connect(1);
    (0..200).for_each(|_| drop(reader.done("GET small:7")));
    let hot_keys = cli(&["--hotkeys"]);
    let hottest = hot_keys.lines().find(|line| line.starts_with("hot key found"));
    assert!(hottest.is_some_and(|line| line.contains("small:7")), "{hot_keys}");
    assert_eq!(cli(&["--scan", "--pattern", "small:*"]).lines().count(), 50);
    assert!(cli(&["-r", "2", "-i", "0.1", "INFO", "clients"]).matches("connected_clients:").count() == 2);
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    // The output is line-buffered, because the process is killed after two seconds.
    let briefly = |option: &str| {
        let arguments = ["-oL", "timeout", "2", "redis-cli", "-h", &host, "-p", &port, option];
        crate::harness::clients::run("stdbuf", &arguments)
    };
    let stat = briefly("--stat").output;
    assert!(stat.contains("keys") && stat.lines().any(|line| line.starts_with("51 ")), "{stat}");
    let latency = briefly("--latency").output;
    assert!(latency.trim().split(' ').count() >= 4 && !latency.contains("ERR"), "{latency}");
}

#[test]
fn glide_works() {
    let cluster = Cluster::start(3, &[("slot-map-on-port", "no")]);
    python("valkey_glide.py", &["standalone", &cluster.nodes[0].address.to_string()]);
    python("valkey_glide.py", &["cluster", &cluster.nodes[0].view.to_string()]);
}

/// The previous major versions: redis-py 7, node-redis 5, ioredis 5.
#[test]
fn older_libraries_work() {
    let cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    for protocol in ["2", "3"] {
        older_python("client.py", &with(&["single", protocol], &addresses[..1]));
        older_python("client.py", &with(&["cluster", protocol], &addresses));
        node_with("redis-5", "node-redis.mjs", &with(&["single", protocol], &addresses[..1]));
        node_with("redis-5", "node-redis.mjs", &with(&["cluster", protocol], &addresses));
    }
    node_with("ioredis-5", "ioredis.mjs", &with(&["single"], &addresses[..1]));
    node_with("ioredis-5", "ioredis.mjs", &with(&["cluster"], &addresses));
    for protocol in ["2", "3"] {
        let everywhere = with(&[protocol], &addresses);
        older_python("transactions.py", &everywhere);
        older_python("listen.py", &everywhere);
        node_with("redis-5", "node-redis-listen.mjs", &everywhere);
        node_with("ioredis-5", "ioredis-listen.mjs", &everywhere);
    }
}

/// Runs a library's checks with its standalone client and its cluster client, for each protocol.
fn alone_and_in_a_cluster(protocols: &[&[&str]], work: impl Fn(&[&str])) {
    let cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    for protocol in protocols {
        work(&with(&[&["single"], *protocol].concat(), &addresses[..1]));
        work(&with(&[&["cluster"], *protocol].concat(), &addresses));
    }
}

/// redis-rb, with its standalone and cluster clients.
#[test]
fn redis_rb_works() {
    alone_and_in_a_cluster(&[&[]], |words| ruby("client.rb", words));
}

/// Covers phpredis's standalone and RedisCluster clients, and PHP sessions on both.
#[test]
fn phpredis_works() {
    alone_and_in_a_cluster(&[&[]], |words| php("client.php", words));
}

/// redis-cli --pipe, whose end marker is an ECHO of random bytes.
#[test]
fn redis_cli_pipes() {
    let cluster = Cluster::single(&[]);
    let port = cluster.nodes[0].address.port().to_string();
    let mut pipe = Command::new("redis-cli")
        .args(["-p", &port, "--pipe"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("redis-cli is there; compat-tests/install provides it");
    let mut input = pipe.stdin.take().expect("it was piped");
    for at in 0..2000 {
        input.write_all(&crate::harness::resp::request(&["SET", &format!("mass:{at}"), "v"])).unwrap();
    }
    drop(input);
    let output = pipe.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(printed.contains("errors: 0, replies: 2000"), "{printed}");
    assert_eq!(cluster.connect(0).run("DBSIZE").integer(), 2000);
}

/// Runs redis-benchmark's ping, set, get, incr and mset tests with various -c, -P, -r, -d, --threads and -3 options, on
/// one node and on three. Each must finish without an error, and overwriting one key must create no siblings.
#[test]
fn redis_benchmark_works() {
    let cluster = Cluster::start(3, &[]);
    let address = cluster.nodes[0].address;
    for options in [
        &["-c", "1"][..],
        &["-c", "50"],
        &["-c", "20", "-P", "16"],
        &["-c", "10", "-P", "100", "-r", "1000"],
        &["-c", "20", "-d", "3000", "-r", "100"],
        &["-c", "20", "--threads", "2", "-P", "4", "-r", "100"],
        &["-c", "20", "-3", "-r", "100"],
        &["-c", "20", "--cluster", "-r", "100"],
        &["-c", "5", "--dbnum", "3"],
    ] {
        let arguments = [&["-t", "ping,set,get,incr,mset", "-n", "1000"], options].concat();
        let printed = redis_benchmark(address, &arguments).expect_well(&format!("redis-benchmark {options:?}"));
        for test in ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET"] {
            assert!(printed.contains(test), "{options:?} did not run {test}: {printed}");
        }
        assert!(!printed.contains("Error"), "{options:?}: {printed}");
    }
    let values = cluster.connect(1).done("DYN.GET key:__rand_int__ R 3");
    assert_eq!(values.items()[1].items().len(), 1, "one value, however often it was overwritten");
}

/// redis-py's standalone and cluster clients, in RESP2 and RESP3.
#[test]
fn redis_py_works() {
    alone_and_in_a_cluster(&[&["2"], &["3"]], |words| python("client.py", words));
}

/// node-redis's standalone and cluster clients, in RESP2 and RESP3.
#[test]
fn node_redis_works() {
    alone_and_in_a_cluster(&[&["2"], &["3"]], |words| node("node-redis.mjs", words));
}

/// ioredis, with its standalone and cluster clients.
#[test]
fn ioredis_works() {
    alone_and_in_a_cluster(&[&[]], |words| node("ioredis.mjs", words));
}

/// The standalone and cluster clients of the redis and fred crates, in RESP2 and RESP3.
#[test]
fn rust_libraries_work() {
    let cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    for library in ["redis", "fred"] {
        for protocol in ["2", "3"] {
            rust(&with(&[library, "single", protocol], &addresses));
            rust(&with(&[library, "cluster", protocol], &addresses));
        }
    }
}

/// A script that prints "ready" and then waits for a signal to continue.
struct Script {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Script {
    fn start(interpreter: &str, script: &str, words: &[&str]) -> Script {
        let mut process = Command::new(interpreter)
            .arg(folder().join("clients").join(script))
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("compat-tests/install provides this client");
        let input = process.stdin.take().expect("it was piped");
        let output = BufReader::new(process.stdout.take().expect("it was piped"));
        Script { process, input, output }
    }

    fn wait_until_ready(&mut self) {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        if line != "ready\n" {
            self.output.read_to_string(&mut line).unwrap();
            panic!("{line}");
        }
    }

    fn resume(&mut self) {
        self.input.write_all(b"go\n").unwrap();
    }

    fn finish_successfully(mut self) {
        let mut printed = String::new();
        self.output.read_to_string(&mut printed).unwrap();
        assert!(self.process.wait().unwrap().success(), "{printed}");
    }
}

/// Kills a node, and waits until all other nodes have detected that.
fn kill(cluster: &mut Cluster, victim: usize) {
    cluster.nodes[victim].kill9();
    let others: Vec<usize> = (0..3).filter(|at| *at != victim).collect();
    others.iter().for_each(|at| cluster.wait_until_reachable(*at, &others));
}

/// Runs a script that does its work twice. In between, a node is killed and all the others detect that.
fn through_a_death(interpreter: &str, script: &str, words: &[&str], cluster: &mut Cluster, victim: usize) {
    let mut script = Script::start(interpreter, script, words);
    script.wait_until_ready();
    kill(cluster, victim);
    script.resume();
    script.finish_successfully();
}

/// Runs a script, and kills the last node between two of its rounds without waiting for the others to notice. The node
/// is restarted once the script has worked without it.
fn through_a_crash(interpreter: &str, script: &str) {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    let mut script = Script::start(interpreter, script, &with(&[], &addresses));
    script.wait_until_ready();
    cluster.nodes[2].kill9();
    script.resume();
    script.wait_until_ready();
    cluster.start_all();
    script.resume();
    script.finish_successfully();
}

fn python_here() -> String {
    folder().join(".venv/bin/python").to_string_lossy().into_owned()
}

/// After a node is killed and redis-py has refreshed CLUSTER SLOTS, it can read and write every key without an error.
#[test]
fn a_cluster_client_survives_the_death_of_a_node() {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    through_a_death(&python_here(), "failover.py", &with(&[], &addresses), &mut cluster, 1);
}

/// Covers phpredis's RedisCluster and its sessions, and redis-rb's cluster client.
#[test]
fn php_and_ruby_cluster_clients_survive_the_death_of_a_node() {
    for (interpreter, script) in [("php", "client.php"), ("ruby", "client.rb")] {
        let mut cluster = Cluster::start(3, &[]);
        let addresses = addresses(&cluster);
        through_a_death(interpreter, script, &with(&["failover"], &addresses), &mut cluster, 1);
    }
}

/// Django's cache and sessions, django-redis, Flask-Session, cachelib and dogpile.cache work unchanged, before and
/// after the failure of a node that they are not connected to.
#[test]
fn python_caches_and_session_stores_work() {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    through_a_death(&python_here(), "applications.py", &with(&[], &addresses[..2]), &mut cluster, 2);
}

/// Django's sessions and cache, and the rate limiters of `limits`, work unchanged in both regions of a local database:
/// while the link works, while it is cut, and after each region has also lost a node. Their counts then add up.
#[test]
fn python_sessions_and_rate_limits_work_in_both_regions_through_a_cut() {
    let mut world = World::start(&[3, 3], |_| {});
    world.cluster.set_policy(0, 0, "KIND local");
    world.set_round_trip(70);
    let addresses = addresses(&world.cluster);
    let arguments = [with(&["eu", "us"], &addresses[..2]), with(&["us", "eu"], &addresses[3..5])];
    let mut scripts = arguments.map(|words| Script::start(&python_here(), "regions.py", &words));
    scripts.iter_mut().for_each(Script::wait_until_ready);
    let mut serve = || {
        scripts.iter_mut().for_each(Script::resume);
        scripts.iter_mut().for_each(Script::wait_until_ready);
    };
    world.converge();
    serve();
    world.set_cut(1, true);
    serve();
    world.regions.iter().for_each(|nodes| world.cluster.nodes[nodes[2]].kill9());
    serve();
    world.set_cut(1, false);
    world.cluster.start_and_settle();
    world.converge();
    scripts.iter_mut().for_each(Script::resume);
    scripts.into_iter().for_each(Script::finish_successfully);
}

/// Celery and RQ run every job once, also those that the first region adds while the only workers are cut off.
#[test]
fn regions_share_a_job_queue_in_an_exact_database_through_a_cut() {
    let world = World::start(&[3, 2], |_| {});
    world.cluster.set_policy(0, 0, "KIND exact");
    world.set_round_trip(10);
    let addresses = addresses(&world.cluster);
    let mut script = Script::start(&python_here(), "shared_queue.py", &[&addresses[0], &addresses[3]]);
    script.wait_until_ready();
    world.cut_and_wait();
    script.resume();
    script.wait_until_ready();
    world.set_cut(1, false);
    world.converge();
    script.resume();
    script.finish_successfully();
}

/// keyv and connect-redis work unchanged, before and after another node fails.
#[test]
fn nodejs_caches_and_session_stores_work() {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = addresses(&cluster);
    through_a_death("node", "applications.mjs", &with(&[], &addresses[..1]), &mut cluster, 2);
}

/// Unmodified applications that use hashes, sets, sorted sets and lists do not notice that a node is killed and
/// restarted.
#[test]
fn python_applications_that_use_collections_survive_a_crash() {
    through_a_crash(&python_here(), "structures.py");
}

#[test]
fn ruby_applications_that_use_collections_survive_a_crash() {
    through_a_crash("ruby", "structures.rb");
}
