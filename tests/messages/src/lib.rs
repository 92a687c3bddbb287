//! Compiler errors for common mistakes in the use of `tower-redlock`: see `mistakes/`. A separate
//! crate, so that few dependencies have to be built.
