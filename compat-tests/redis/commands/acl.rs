//! Tests that `ACL` replies as in Redis 7.

use super::hold;
use crate::harness::cluster::Cluster;
use crate::harness::table::Row;

/// Creates and deletes users. Each table starts and ends with only the default user.
const USERS: &[Row] = &[
    ("ACL WHOAMI", "\"default\""),
    ("ACL LIST", "[\"user default on nopass ~* &* +@all\"]"),
    ("ACL USERS", "[\"default\"]"),
    ("ACL GETUSER nobody", "nil"),
    ("ACL SETUSER a", "+OK"),
    ("ACL LIST", "[\"user a off resetchannels -@all\", \"user default on nopass ~* &* +@all\"]"),
    ("ACL SETUSER a on >p ~k* %R~r %W~w &c +get +config|get +select|0", "+OK"),
    ("ACL SETUSER a (+set ~x) ( +@all ~y &* )", "+OK"),
    (
        "ACL LIST",
        "[\"user a on #148de9c5a7a44d19e56cd9ae1a554bf67847afb0c58f6e12fa29ac7ddfca9940 ~k* %R~r %W~w resetchannels &c -@all …",
    ),
    ("ACL DRYRUN a GET k1", "+OK"),
    ("ACL DRYRUN a GET other", "\"This user has no permissions to access the \\'other\\' key\""),
    ("ACL DRYRUN a GET r", "+OK"),
    ("ACL DRYRUN a GET w", "\"This user has no permissions to access the \\'w\\' key\""),
    ("ACL DRYRUN a SET x 1", "+OK"),
    ("ACL DRYRUN a SET k1 1", "\"This user has no permissions to access the \\'k1\\' key\""),
    ("ACL DRYRUN a PUBLISH c x", "+OK"),
    ("ACL DRYRUN a CONFIG GET x", "+OK"),
    ("ACL DRYRUN a SELECT 0", "+OK"),
    ("ACL DRYRUN a GET", "-ERR wrong number of arguments for 'get' command"),
    ("ACL DRYRUN a nosuch x", "-ERR Command 'nosuch' not found"),
    ("ACL DRYRUN nobody GET x", "-ERR User 'nobody' not found"),
    ("ACL SETUSER a clearselectors", "+OK"),
    ("ACL DRYRUN a SELECT 1", "\"This user has no permissions to run the \\'select\\' command\""),
    ("ACL DRYRUN a PUBLISH c x", "\"This user has no permissions to run the \\'publish\\' command\""),
    ("ACL SETUSER a +publish", "+OK"),
    ("ACL DRYRUN a PUBLISH d x", "\"This user has no permissions to access the \\'d\\' channel\""),
    ("ACL SETUSER a reset", "+OK"),
    ("ACL LIST", "[\"user a off sanitize-payload resetchannels -@all\", …"),
    ("ACL DELUSER a nobody", ":1"),
    ("ACL DELUSER default", "-ERR The 'default' user cannot be removed"),
    ("ACL USERS", "[\"default\"]"),
];

const REFUSALS: &[Row] = &[
    ("ACL", "-ERR wrong number of arguments for 'acl' command"),
    ("ACL nosuch", "-ERR unknown subcommand 'nosuch'. Try ACL HELP."),
    ("ACL SETUSER", "-ERR wrong number of arguments for 'acl|setuser' command"),
    ("ACL SETUSER \"a b\"", "-ERR Usernames can't contain spaces or null characters"),
    ("ACL SETUSER a +nosuch", "-ERR Error in ACL SETUSER modifier '+nosuch': Unknown command or category name in ACL"),
    (
        "ACL SETUSER a +@nosuch",
        "-ERR Error in ACL SETUSER modifier '+@nosuch': Unknown command or category name in ACL",
    ),
    ("ACL SETUSER a nosuch", "-ERR Error in ACL SETUSER modifier 'nosuch': Syntax error"),
    ("ACL SETUSER a (+get", "-ERR Unmatched parenthesis in acl selector starting at '(+get'."),
    (
        "ACL SETUSER a +config|get|x",
        "-ERR Error in ACL SETUSER modifier '+config|get|x': Allowing first-arg of a subcommand is not supported",
    ),
    (
        "ACL SETUSER a ~* ~a",
        "-ERR Error in ACL SETUSER modifier '~a': Adding a pattern after the * pattern (or the 'allkeys' …",
    ),
    ("ACL USERS", "[\"default\"]"),
    ("ACL CAT nosuch", "-ERR Unknown category 'nosuch'"),
    ("ACL CAT a b", "-ERR unknown subcommand or wrong number of arguments for 'CAT'. Try ACL HELP."),
    ("ACL CAT hyperloglog", "[…"),
    (
        "ACL GENPASS 0",
        "-ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    ),
    ("ACL GENPASS x", "-ERR value is not an integer or out of range"),
    ("ACL LOG x", "-ERR value is not an integer or out of range"),
    ("ACL LOG RESET", "+OK"),
    ("ACL LOG", "[]"),
    ("ACL LOAD", "-ERR This Redis instance is not configured to use an ACL file. You may want to specify users …"),
    ("ACL SAVE", "-ERR This Redis instance is not configured to use an ACL file. You may want to specify users …"),
    ("AUTH nobody x", "-WRONGPASS invalid username-password pair or user is disabled."),
    ("AUTH x", "-ERR AUTH <password> called without any password configured for the default user. Are you sure …"),
    ("CLIENT KILL USER nobody", "-ERR No such user 'nobody'"),
];

const LIMITED: &[Row] = &[
    ("ACL SETUSER l on nopass ~k* +@all -debug -config|set +acl", "+OK"),
    ("AUTH l x", "+OK"),
    ("ACL WHOAMI", "\"l\""),
    ("SET k1 v", "+OK"),
    ("SET l1 v", "-NOPERM this user has no permissions to access one of the keys used as arguments"),
    ("PUBLISH c x", "-NOPERM this user has no permissions to access one of the channels used as arguments"),
    ("CONFIG SET hz 10", "-NOPERM this user has no permissions to run the 'config|set' command"),
    ("MULTI", "+OK"),
    ("GET l1", "-NOPERM this user has no permissions to access one of the keys used as arguments"),
    ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
    ("SORT k1 BY w*", "-ERR BY option of SORT denied due to insufficient ACL permissions."),
    (
        "SORT k2 STORE l1 BY store k3",
        "-NOPERM this user has no permissions to access one of the keys used as arguments",
    ),
    ("SORT k2 BY store ALPHA", "[]"),
    ("DEL k1", ":1"),
    ("RESET", "+RESET"),
    ("ACL WHOAMI", "\"default\""),
    ("ACL DELUSER l", ":1"),
];

/// Users, rules and refusals answer as in Redis 7.
#[test]
fn users_and_rules() {
    hold(&[USERS, REFUSALS, LIMITED]);
}

#[test]
fn dyn_commands_follow_the_rules_for_their_counterparts() {
    let cluster = Cluster::single(&[]);
    let (mut operator, mut tenant) = (cluster.connect(0), cluster.connect(0));
    for (rules, denied, allowed) in [
        ("+@all -@keyspace", "DYN.SCAN 0|DYN.DEL k|DYN.DUMP k|DYN.EXPLAIN k", "DYN.GET k"),
        ("+@all -@dangerous -scan -randomkey", "DYN.SCAN 0", "DYN.DUMP k"),
        ("+@all -@string", "DYN.GET k|DYN.SET k v", "DYN.DEL k"),
        ("+@string", "DYN.GET k FIELD f|DYN.SET k FIELD f v", "DYN.GET k|DYN.SET k v"),
        // Early releases stored lists of commands in this form.
        ("-@all +@keyspace +@string -del -scan -set", "DYN.DEL k|DYN.SCAN 0|DYN.SET k v", "DYN.GET k"),
        ("%R~* +dyn.scan +dyn.get|k", "SCAN 0|DYN.DUMP k", "DYN.SCAN 0|DYN.GET k"),
        ("+@all -set +dyn.set", "SET k v", "DYN.SET k v"),
    ] {
        operator.done(&format!("ACL SETUSER tenant reset on nopass ~k {rules}"));
        tenant.done("AUTH tenant x");
        for request in denied.split('|') {
            assert!(tenant.run(request).to_string().contains("NOPERM"), "{rules} allows {request}");
        }
        for request in allowed.split('|') {
            tenant.done(request);
        }
    }
}

#[test]
fn dyn_commands_list_no_keys_outside_the_users_patterns() {
    let cluster = Cluster::single(&[]);
    let (mut operator, mut tenant) = (cluster.connect(0), cluster.connect(0));
    for value in ["a", "b"] {
        for key in ["app:cart", "billing:cards", "inbox:mail", "other:data"] {
            operator.done(&format!("DYN.SET {key} FIELD secret {value}"));
        }
    }
    operator.done("ACL SETUSER tenant on nopass ~app:* %W~inbox:* +@all (+strlen ~other:*)");
    tenant.done("AUTH tenant x");
    assert_eq!(operator.done("DYN.SIBLINGS 0 COUNT 1000").items()[1].items().len(), 4);
    assert_eq!(tenant.done("DYN.SIBLINGS 0 COUNT 1000").to_string(), r#"["0", [["app:cart", "secret", :2]]]"#);
    // A backup would take a filtered list for a complete one.
    for request in ["DYN.SCAN 0", "DYN.CHANGES"] {
        assert!(tenant.run(request).to_string().starts_with("-NOPERM "), "{request}");
    }
    operator.done("ACL SETUSER tenant %R~*");
    tenant.done("DYN.SCAN 0");
    tenant.done("DYN.CHANGES");
}
