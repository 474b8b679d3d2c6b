//! The TLS listener and the outbound HTTP connector.
