//! The shopping cart of docs/tutorial.md. The program checks its own results and fails if they are wrong.

use super::contexts::confirmed;
use crate::harness::clients::python;

#[test]
fn the_shopping_cart_merges_its_siblings() {
    let cluster = confirmed(3, &[]);
    let port = |at: usize| cluster.nodes[at].address.port().to_string();
    python("../../docs/cart.py", &[&port(0), &port(1), &port(2)]);
}
