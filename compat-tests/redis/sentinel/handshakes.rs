//! Replays the requests with which the Java, Go and .NET libraries connect, because CI cannot install those libraries.
//! `compat-tests/clients/handshakes.txt` has the requests, and describes its format.

use super::{connect, start};
use crate::harness::clients::folder;
use crate::harness::cluster::Cluster;

#[test]
fn the_handshakes_of_java_go_and_dotnet_libraries_succeed() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let sentinel = start(&mut cluster)[0];
    cluster.nodes[0].wait_until_serving();
    let (port, view) = (cluster.nodes[0].address, cluster.nodes[0].view);
    cluster.connect(0).done("CLUSTER SLOTS");
    cluster.connect(0).done("CONFIG SET slot-map-on-port no");
    let text = std::fs::read_to_string(folder().join("clients/handshakes.txt")).expect("the file is readable");
    let text = text.replace("$PORT", &port.port().to_string()).replace("$VIEW", &view.port().to_string());
    for block in text.split("\n\n").skip(1) {
        let (title, lines) = block.split_once('\n').expect("a block has requests");
        for name in title.split_once(": ").expect("a title names its ports").1.split(' ') {
            let mut connection = connect(match name {
                "port" => port,
                "view" => view,
                "sentinel" => sentinel,
                _ => panic!("{title} names an unknown port"),
            });
            for line in lines.lines() {
                let (request, expected) = line.split_once(" => ").expect("a request has a reply");
                let reply = connection.run(request);
                let fits = reply.is_error() == expected.starts_with('-') && reply.to_string().contains(expected);
                assert!(fits, "{title}: {request} returned {reply} on {name}");
            }
        }
    }
}
