//! Large collections, which are stored as B+ tree pages plus a chain of recent deltas.
//!
//! A change is logged first, and its page is written later. The puts, pushes and removals of one batch form one delta.
//! A *write-back* writes the changed tree nodes to new pages, a few with each later change. Once they are committed, a
//! new root replaces the old one, and the old deltas and pages are removed gradually. A write-back starts when:
//!
//! - the deltas are twice as large as the pages that they changed, so that a busy collection spends little on pages;
//! - members that are not yet in a page take two thirds of `index-bytes`, because only members that are in a page can
//!   be evicted;
//! - the collection has been idle for a second, and has no pages yet or has changed by 64 KiB, so that the next start
//!   has little to replay. At most 65,536 collections are queued for this, and each may use 4,096 commits before the
//!   next one has its turn. Member patches first accumulate until they cost as much as their pages.
//!
//! When memory is short, the index keeps only a *patch* with a leaf's changed members, so random writes share their
//! page writes even in a collection much larger than `index-bytes`. A lookup by name searches a page without decoding
//! it. A new member usually reads no page, because an evicted leaf keeps a Bloom filter, and adding a score reads no
//! page of the score tree.
//!
//! A command that needs all members and changes the key writes them as one record, which is split into pages in the
//! background. A node's first copy of a collection larger than 256 KiB goes directly into pages, one leaf at a time.

pub(super) mod delta_chain;
pub(super) mod pages;
pub(super) mod delta_writer;
pub(super) mod indexes;
pub(super) mod catalog;
pub(super) mod whole;
pub mod deltas;
pub mod staging;
