//! Checks of the repository itself, built as one test program: the configuration files, the module layers and the
//! documentation.

mod config;
mod docs;
mod layers;
mod packages;
