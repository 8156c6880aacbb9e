//! `convert-config`: prints the TOML file that is equivalent to a `redis.conf`.

use super::progress::Summary;
use crate::command::acl;
use crate::config::load::{self, Asked};
use crate::config::rewrite::rewritten;
use clap::ArgMatches;
use serde_json::json;
use std::path::PathBuf;

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let path = options.get_one::<PathBuf>("file").expect("clap requires it");
    let arguments = ["dynamis-server".into(), PathBuf::from(".").join(path).into_os_string()];
    let loaded = match load::load(arguments.into_iter(), acl::configured::check).map_err(|error| error.to_string())? {
        Asked::Run(loaded) if loaded.redis.is_file => loaded,
        _ => return Err(format!("{} is not in the syntax of a redis.conf, so it needs no conversion", path.display())),
    };
    let mut text = rewritten("", &loaded.config).map_err(|error| error.to_string())?;
    if let Some(notice) = loaded.redis.notice() {
        text += &format!("\n# In the original, {notice}.");
    }
    Ok(Summary { fields: json!({"toml": text, "ignored": loaded.redis.ignored}), text, status: 0 })
}
