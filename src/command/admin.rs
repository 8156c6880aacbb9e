//! Administrative commands: settings, flushing, saving, shutdown, and the commands that Redis's tools and tests expect.

pub mod config;
pub mod maxclients;
pub mod policy_settings;
pub mod command_info;
pub mod server;
pub mod replication;
pub mod save;
pub mod shared_settings;
pub mod shutdown;
pub mod debug;
pub mod flush;
pub mod swapdb;
pub mod upgrade;
