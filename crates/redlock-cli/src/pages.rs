//! `redlock completions` and `redlock man`: shell completion scripts and manual pages, generated
//! from the argument definitions.

use clap::CommandFactory;
use clap_complete::Shell;
use clap_mangen::Man;

use crate::Cli;
use crate::failure::{Failure, USAGE};
use crate::report::print;

pub(crate) fn completions(shell: Shell) -> Result<u8, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "redlock", &mut script);
    print(|out| out.write_all(&script))?;
    Ok(0)
}

/// Prints the page of `redlock`, or of one of its commands.
pub(crate) fn man(command: Option<&str>) -> Result<u8, Failure> {
    let mut redlock = Cli::command();
    redlock.build();
    let described = match command {
        None => Some(&redlock),
        Some(command) => redlock.find_subcommand(command),
    };
    let described = described
        .ok_or_else(|| Failure::new(USAGE, "unknown command; `redlock help` lists the commands"))?;
    let mut page = Vec::new();
    Man::new(described.clone()).render(&mut page)?;
    print(|out| out.write_all(&page))?;
    Ok(0)
}
