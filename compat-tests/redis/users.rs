//! Tests cluster-wide ACL users: their permissions on every node and across restarts, and when their connections are
//! closed.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::Connection;
use crate::harness::wait;

/// A connection that has logged in.
fn logged_in(cluster: &Cluster, at: usize, name: &str, password: &str) -> Connection {
    let mut client = cluster.connect(at);
    assert_eq!(client.ask(&["AUTH", name, password]).to_string(), "+OK", "{name} at {at}");
    client
}

#[test]
fn users_are_the_same_on_every_node_and_survive_restarts() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.connect(0).done("ACL SETUSER alice on >sesame ~app:* +@read +@write +@connection");
    for at in 0..3 {
        let mut alice = logged_in(&cluster, at, "alice", "sesame");
        assert_eq!(alice.run(&format!("SET app:{at} v")).to_string(), "+OK");
        assert_eq!(
            alice.run("GET other").to_string(),
            "-NOPERM this user has no permissions to access one of the keys used as arguments"
        );
        assert_eq!(
            alice.run("CONFIG GET port").to_string(),
            "-NOPERM this user has no permissions to run the 'config|get' command"
        );
        assert_eq!(cluster.connect(at).run("AUTH alice simsim").error().split(' ').next(), Some("WRONGPASS"));
    }
    // A node that was down while a user changed applies the change when it returns.
    assert!(cluster.nodes[2].sigterm().success());
    cluster.connect(1).done("ACL SETUSER alice resetkeys ~new:*");
    cluster.connect(1).done("ACL SETUSER bob on nopass +ping");
    cluster.connect(1).done("ACL DELUSER bob");
    cluster.nodes[2].restart();
    let mut alice = logged_in(&cluster, 2, "alice", "sesame");
    wait::until("the new rules hold there, too", 10, || alice.run("GET new:1").to_string() == "nil");
    assert!(alice.run("GET app:1").is_error());
    assert_eq!(cluster.connect(2).run("ACL USERS").to_string(), "[\"alice\", \"default\"]");
    for node in &mut cluster.nodes {
        node.kill9();
    }
    cluster.start_all();
    let lists: Vec<String> = (0..3).map(|at| cluster.connect(at).run("ACL LIST").to_string()).collect();
    assert!(lists.iter().all(|list| *list == lists[0] && list.contains("user alice on #")), "{lists:?}");
    logged_in(&cluster, 1, "alice", "sesame");
}

#[test]
fn changing_a_user_closes_the_same_connections_as_in_redis() {
    let cluster = Cluster::start(2, &[]);
    let mut admin = cluster.connect(0);
    admin.done("ACL SETUSER a on >p ~* &news +@all");
    let mut listener = logged_in(&cluster, 1, "a", "p");
    listener.done("SUBSCRIBE news");
    let mut worker = logged_in(&cluster, 1, "a", "p");
    admin.done("ACL SETUSER a -get");
    assert!(worker.run("GET k").to_string().starts_with("-NOPERM"), "the new rule applies immediately");
    admin.done("ACL SETUSER a resetchannels");
    assert!(listener.rest().expect("an end").is_empty(), "the subscriber is disconnected");
    assert_eq!(worker.run("PING").to_string(), "+PONG");
    admin.done("ACL DELUSER a");
    assert!(worker.rest().expect("an end").is_empty());
    assert!(cluster.connect(1).run("AUTH a p").is_error());
    admin.done("ACL SETUSER itself on nopass +acl");
    let mut itself = logged_in(&cluster, 0, "itself", "");
    assert_eq!(itself.run("ACL DELUSER itself").to_string(), ":1", "the reply precedes the disconnect");
    assert!(itself.rest().expect("an end").is_empty());
}

/// Permissions are checked both when a command is queued and when it runs.
#[test]
fn a_queued_command_is_checked_twice() {
    let cluster = Cluster::single(&[]);
    let mut admin = cluster.connect(0);
    admin.done("ACL SETUSER a on nopass ~* +@all");
    let mut client = logged_in(&cluster, 0, "a", "");
    for line in ["MULTI", "SET k v", "INCR n"] {
        client.done(line);
    }
    admin.done("ACL SETUSER a -incr");
    let replies = client.run("EXEC");
    assert_eq!(replies.items()[0].to_string(), "+OK");
    assert!(replies.items()[1].to_string().starts_with("-NOPERM ACLs rules changed between"), "{replies}");
    let entry = admin.run("ACL LOG").items()[0].clone();
    assert_eq!((entry.field("context").text(), entry.field("object").text()), ("multi".into(), "incr".into()));
    client.done("MULTI");
    assert!(client.run("INCR n").is_error());
    assert!(client.run("EXEC").to_string().starts_with("-EXECABORT"));
}

#[test]
fn configured_users_apply_only_if_the_cluster_does_not_know_them() {
    let mut cluster = Cluster::prepared(2, &[("cluster-secret", "for-nodes")], None);
    cluster.nodes[0].set("user", "alice on >sesame ~* +@all\nbob on >other +ping");
    cluster.nodes[0].set("requirepass", "master");
    cluster.nodes[1].set("requirepass", "master");
    cluster.nodes.iter_mut().for_each(crate::harness::node::Node::start);
    wait::until("alice is known on both", 30, || {
        (0..2).all(|at| {
            let client = cluster.nodes[at].try_connect();
            client
                .and_then(|mut client| client.try_ask(&["AUTH", "alice", "sesame"]))
                .is_ok_and(|reply| !reply.is_error())
        })
    });
    let serves = |at| !logged_in(&cluster, at, "alice", "sesame").run("DBSIZE").is_error();
    wait::until("both nodes serve", VIEW_SECONDS, || (0..2).all(serves));
    let mut alice = logged_in(&cluster, 1, "alice", "sesame");
    alice.done("ACL SETUSER alice >more");
    assert!(cluster.connect(0).run("PING").to_string().starts_with("-NOAUTH"));
    // The default user's password is each node's requirepass until that user is changed. After that, all nodes share
    // one password.
    alice.done("ACL SETUSER default -flushall");
    let mut default = logged_in(&cluster, 0, "default", "master");
    assert!(default.run("FLUSHALL").to_string().starts_with("-NOPERM"));
    default.done("CONFIG SET requirepass next");
    logged_in(&cluster, 1, "default", "next");
    assert!(cluster.connect(1).run("AUTH master").is_error());
    assert!(cluster.nodes[0].sigterm().success());
    cluster.nodes[0].restart();
    logged_in(&cluster, 0, "alice", "more");
    wait::until("the node has compared its users", VIEW_SECONDS, || {
        cluster.nodes[0].log().contains("users differ from the configuration")
    });
}

#[test]
fn an_acl_file_is_read_loaded_and_saved() {
    let mut cluster = Cluster::prepared(2, &[], None);
    let file = cluster.nodes[0].dir.with_extension("acl");
    std::fs::write(&file, "user alice on >sesame ~* +@all\nuser default on nopass ~* &* +@all\n").expect("a file");
    cluster.nodes[0].set("aclfile", &file.to_string_lossy());
    cluster.start_all();
    wait::until("the other node knows alice", 10, || cluster.connect(1).run("ACL USERS").items().len() == 2);
    let mut admin = cluster.connect(0);
    admin.done("ACL SETUSER eve on >e +get ~*");
    admin.done("ACL SAVE");
    let saved = std::fs::read_to_string(&file).expect("it is there");
    assert!(saved.contains("user eve on #") && !saved.contains("sesame"), "{saved}");
    std::fs::write(&file, saved.replace("user eve", "user adam")).expect("a file");
    let mut eve = logged_in(&cluster, 0, "eve", "e");
    admin.done("ACL LOAD");
    assert!(eve.rest().expect("an end").is_empty());
    logged_in(&cluster, 1, "adam", "e");
    std::fs::write(&file, "user alice on nopass\nuser alice off >secret\n").expect("a file");
    let refused = admin.run("ACL LOAD").to_string();
    assert!(refused.contains("Duplicate user 'alice' found on line 2") && !refused.contains("secret"), "{refused}");
    assert_eq!(admin.run("ACL USERS").items().len(), 3);
}

#[test]
fn a_restart_applies_what_was_edited_in_the_acl_file_and_nothing_else() {
    let mut cluster = Cluster::prepared(2, &[], None);
    let file = cluster.nodes[0].dir.with_extension("acl");
    let write = |text: &str| std::fs::write(&file, text).expect("a file");
    write("user app on >old ~* +@all\nuser retired on >old +@all\nuser rotated on >old +@all\n");
    cluster.nodes[0].set("aclfile", &file.to_string_lossy());
    cluster.start_all();
    cluster.connect(0).done("ACL SETUSER rotated resetpass >new");
    cluster.connect(0).done("ACL SETUSER extra on >new +@all");
    write("user app on >new ~* +@all\nuser added on >new +@all\nuser rotated on >old +@all\n");
    assert!(cluster.nodes[0].sigterm().success());
    cluster.start_all();
    let accepts =
        |cluster: &Cluster, at, name, password| !cluster.connect(at).ask(&["AUTH", name, password]).is_error();
    for at in 0..2 {
        wait::until("the edits have arrived", 10, || accepts(&cluster, at, "added", "new"));
        for name in ["app", "rotated", "extra"] {
            assert!(accepts(&cluster, at, name, "new") && !accepts(&cluster, at, name, "old"), "{name} at {at}");
        }
        assert!(!accepts(&cluster, at, "retired", "old"));
    }
    // An edit is applied once, so a later change through a command survives the next restart.
    cluster.connect(1).done("ACL SETUSER app resetpass >newer");
    cluster.nodes[0].kill9();
    cluster.start_all();
    assert!(accepts(&cluster, 0, "app", "newer") && !accepts(&cluster, 0, "app", "new"));
}

#[test]
fn rules_for_commands_that_dynamis_lacks_are_accepted_and_kept() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let file = cluster.nodes[0].dir.with_extension("acl");
    let rules = "+@all -@stream -@json -psync -script|load -json.set";
    std::fs::write(&file, format!("\u{feff}# Our users\r\n  # indented\r\nuser app on nopass {rules}\r\n"))
        .expect("a file");
    cluster.nodes[0].set("aclfile", &file.to_string_lossy());
    cluster.start_all();
    let mut admin = cluster.connect(0);
    admin.done("ACL SETUSER app -@blocking");
    assert!(admin.run("ACL SETUSER app -flushal").error().contains("Unknown command"));
    cluster.nodes[0].kill9();
    cluster.start_all();
    let listed = cluster.connect(0).done("ACL LIST").items()[0].text();
    assert_eq!(listed, format!("user app on nopass resetchannels {rules} -@blocking"));
}

#[test]
fn one_argument_cannot_inject_a_second_rule() {
    let cluster = Cluster::single(&[]);
    let mut admin = cluster.connect(0);
    admin.done("ACL SETUSER app on nopass");
    for rule in ["+select|0 +@all", "+select|0\n+@all", "(~a) +@all)", "(&a) +@all)"] {
        assert!(admin.ask(&["ACL", "SETUSER", "app", rule]).is_error(), "{rule}");
    }
    assert_ne!(admin.run("ACL DRYRUN app FLUSHALL").to_string(), "+OK");
    assert!(admin.ask(&["ACL", "SETUSER", "", "off"]).is_error());
}

#[test]
fn a_node_that_joins_another_cluster_forgets_its_own_users() {
    let mut cluster = Cluster::single(&[]);
    cluster.connect(0).done("ACL SETUSER alice on >sesame ~* +@all");
    cluster.connect(0).done("SET k v");
    cluster.add("", &[]).start();
    cluster.nodes[1].wait_until_serving();
    cluster.connect(1).done("ACL SETUSER mallory on nopass ~* +@all");
    cluster.connect(1).done("ACL SETUSER alice resetpass");
    let (port, bus) = (cluster.nodes[1].address.port(), cluster.nodes[1].bus.port());
    cluster.connect(0).done(&format!("CLUSTER MEET 127.0.0.1 {port} {bus}"));
    wait::until("the newcomer knows the users of its new cluster", 60, || {
        cluster.nodes[1]
            .try_connect()
            .and_then(|mut client| client.try_ask(&["AUTH", "alice", "sesame"]))
            .is_ok_and(|reply| !reply.is_error())
    });
    for at in 0..2 {
        assert_eq!(logged_in(&cluster, at, "alice", "sesame").run("ACL USERS").to_string(), "[\"alice\", \"default\"]");
    }
}

#[test]
fn overlapping_changes_of_one_user_all_take_effect() {
    let cluster = Cluster::start(3, &[]);
    let mut admins = [0, 1, 2].map(|at| cluster.connect(at));
    for user in (0..10).map(|number| format!("app{number}")) {
        admins[0].done(&format!("ACL SETUSER {user} on >old >new"));
        for (admin, rule) in admins.iter_mut().zip(["<old", "+set", "~key"]) {
            admin.send(&["ACL", "SETUSER", &user, rule]).unwrap();
        }
        admins.iter_mut().for_each(|admin| assert_eq!(admin.receive().unwrap().to_string(), "+OK"));
        for admin in &mut admins {
            assert!(admin.run(&format!("AUTH {user} old")).is_error());
            assert_eq!(admin.run(&format!("ACL DRYRUN {user} SET key 1")).to_string(), "+OK");
        }
    }
}

#[test]
fn a_stale_node_revives_no_password_and_no_user() {
    let mut cluster = Cluster::start(3, &[]);
    let users = ["rotated", "deleted", "leaked"];
    for user in users {
        cluster.connect(0).done(&format!("ACL SETUSER {user} on >old"));
    }
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.connect(0).done("ACL SETUSER rotated <old >new");
    cluster.connect(0).done("ACL DELUSER deleted");
    (0..2).for_each(|at| cluster.nodes[at].kill9());
    cluster.nodes[2].restart();
    for change in ["SETUSER rotated +get", "SETUSER deleted +get", "SETUSER leaked off"] {
        assert!(cluster.connect(2).run(&format!("ACL {change}")).error().starts_with("NOQUORUM"));
    }
    assert!(cluster.connect(2).run("AUTH leaked old").is_error(), "a minority can still lock a user out");
    cluster.start_all();
    wait::until("the nodes agree", VIEW_SECONDS, || {
        (1..3).all(|at| cluster.connect(at).run("ACL LIST") == cluster.connect(0).run("ACL LIST"))
    });
    assert_eq!(users.map(|user| cluster.connect(2).ask(&["AUTH", user, "old"]).is_error()), [true; 3]);
    logged_in(&cluster, 2, "rotated", "new");
}

#[test]
fn an_empty_or_truncated_acl_file_removes_no_password() {
    const APP: &str = "user app on >apple\n";
    let mut cluster = Cluster::start(2, &[]);
    let file = cluster.nodes[0].dir.with_extension("acl");
    cluster.nodes[0].set("aclfile", &file.to_string_lossy());
    for text in ["user guest on nopass\n", &format!("{APP}user default on >sesame ~* &* +@all\n")] {
        std::fs::write(&file, text).unwrap();
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
    }
    wait::until("the password has spread", VIEW_SECONDS, || cluster.connect(1).run("ACL WHOAMI").is_error());
    wait::until("the start is complete", VIEW_SECONDS, || {
        !logged_in(&cluster, 0, "default", "sesame").run("GET key").is_error()
    });
    cluster.nodes[0].kill9();
    for (text, remedy) in [(APP, "on purpose, first run ACL SETUSER default"), ("", "defines no user")] {
        std::fs::write(&file, text).unwrap();
        cluster.nodes[0].start();
        assert_eq!(cluster.nodes[0].wait_until_ended().code(), Some(1));
        assert!(cluster.nodes[0].log().contains(remedy), "{}", cluster.nodes[0].log());
        assert!(cluster.connect(1).run("ACL WHOAMI").error().starts_with("NOAUTH"));
        logged_in(&cluster, 1, "app", "apple");
    }
    // With one of two nodes down, these take effect but are not confirmed.
    let mut admin = logged_in(&cluster, 1, "default", "sesame");
    for change in ["ACL DELUSER app", "ACL SETUSER default on nopass"] {
        assert!(admin.run(change).error().starts_with("NOQUORUM"));
    }
    std::fs::write(&file, "user guest on nopass\n").unwrap();
    cluster.start_all();
    assert_eq!(cluster.connect(0).done("ACL USERS").to_string(), "[\"default\", \"guest\"]");
}
