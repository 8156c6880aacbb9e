//! Parses a `[[database]]` table with the same rules as the top-level settings, and applies it to them.

use super::DatabaseSettings;
use crate::config::range::{Range, Refusal};
use crate::config::value::Value;
use crate::config::{Config, ConfigError, DATABASES};

impl DatabaseSettings {
    /// Reads one table's pairs.
    pub(in crate::config) fn read<'a>(
        pairs: impl Iterator<Item = (&'a str, String)>,
    ) -> Result<DatabaseSettings, ConfigError> {
        let mut database = DatabaseSettings::default();
        let mut index = None;
        for (key, text) in pairs {
            match key {
                "index" => index = Some(read_index(&text)?),
                _ if Self::KEYS.contains(&key) => database.take(key, &text)?,
                _ => return Err(ConfigError::mistyped("key of [[database]]", key, Self::KEYS.iter().copied())),
            }
        }
        let missing = || ConfigError::Database("has no index; add index = 0 to 15".to_string());
        Ok(DatabaseSettings { index: index.ok_or_else(missing)?, ..database })
    }

    /// Parses one setting with the same rules as at the top level.
    fn take(&mut self, key: &str, text: &str) -> Result<(), ConfigError> {
        let mut parsed = Config::default();
        parsed.set(key, text)?;
        match key {
            "n" => self.n = Some(parsed.n),
            "r" => self.r = Some(parsed.r),
            "w" => self.w = Some(parsed.w),
            "dw" => self.dw = Some(parsed.dw),
            "sloppy" => self.sloppy = Some(parsed.sloppy),
            "best-effort" => self.best_effort = Some(parsed.best_effort),
            "reads" => self.reads = Some(parsed.reads),
            _ => self.conflict = Some(parsed.conflict),
        }
        Ok(())
    }

    /// The settings with this table's overrides applied.
    pub fn overlaid_on(&self, config: &Config) -> Config {
        Config {
            n: self.n.unwrap_or(config.n),
            r: self.r.unwrap_or(config.r),
            w: self.w.unwrap_or(config.w),
            dw: self.dw.unwrap_or(config.dw),
            sloppy: self.sloppy.unwrap_or(config.sloppy),
            conflict: self.conflict.unwrap_or(config.conflict),
            best_effort: self.best_effort.unwrap_or(config.best_effort),
            reads: self.reads.unwrap_or(config.reads),
            ..config.clone()
        }
    }
}

fn read_index(text: &str) -> Result<u8, ConfigError> {
    let range = Range::Between(0, u64::from(DATABASES) - 1);
    u8::parse(text, &range).map_err(|why: Refusal| ConfigError::refused("index", text, why))
}
