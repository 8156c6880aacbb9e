//! Notices the panics that a node survives, because Tokio or the node itself catches them.

use std::cell::RefCell;
use std::panic::{set_hook, take_hook};
use std::sync::Once;

thread_local! {
    /// The first panic of the current history. All nodes of a history run on one thread.
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs a history, and turns its result into an error if anything panicked meanwhile.
pub fn forbid<T>(history: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = take_hook();
        set_hook(Box::new(move |panic| {
            FIRST.set(FIRST.take().or_else(|| Some(panic.to_string())));
            print(panic);
        }));
    });
    FIRST.set(None);
    let result = history();
    FIRST.take().map_or(result, |panic| Err(format!("a node {panic}")))
}

#[test]
fn a_caught_panic_fails_only_its_own_history() {
    let history = || {
        let _ = std::panic::catch_unwind(|| panic!("injected"));
        Ok(())
    };
    assert!(forbid(history).is_err_and(|why| why.contains("injected")));
    assert_eq!(forbid(|| Ok(())), Ok(()));
}
