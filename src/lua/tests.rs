//! Tests of the engine through its public interface.

mod support;
mod behavior;
mod sandbox;
mod decoders;
mod oracle;
