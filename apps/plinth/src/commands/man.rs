//! `plinth man` and `plinth completions`, which describe the command line to `man` and to shells.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::{Args, Command};

use crate::shared::stop::end;

/// The flags of `plinth completions`.
#[derive(Args, Clone, Debug)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    pub shell: clap_complete::Shell,
}

/// Prints the completions for a shell.
pub(crate) fn completions(mut root: Command, args: &CompletionsArgs) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, "plinth", &mut script);
    end(io::stdout().write_all(&script).map_err(Into::into))
}

/// Prints the manual page: the command, then each of its subcommands with its flags.
pub(crate) fn page(root: Command) -> ExitCode {
    end(render(root).and_then(|page| io::stdout().write_all(&page)).map_err(Into::into))
}

fn render(mut command: Command) -> io::Result<Vec<u8>> {
    command.build();
    let mut page = Vec::new();
    clap_mangen::Man::new(command.clone()).render(&mut page)?;
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        writeln!(page, ".SH \"PLINTH {}\"", subcommand.get_name().to_uppercase())?;
        let manual = clap_mangen::Man::new(subcommand.clone());
        manual.render_description_section(&mut page)?;
        manual.render_options_section(&mut page)?;
    }
    Ok(page)
}
