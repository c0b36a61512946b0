//! Lists the commands in the help by subject.
//!
//! clap has one heading for all subcommands. Each group is therefore rendered through a temporary
//! `Command`, and the text is inserted into the help template. The real subcommands are not marked
//! as hidden, because completions and man pages would then omit them.

use clap::Command;

use crate::command_table::GROUPS;

/// Groups the commands of `program` by subject in `-h` and `--help`. Commands that are added
/// afterwards are not listed.
#[must_use]
pub fn with_grouped_help(program: Command) -> Command {
    // clap adds its `help` subcommand only when it parses.
    let help = Command::new("help").about("Print this help, or the help for a command");
    let mut ungrouped: Vec<_> = program.get_subcommands().chain([&help]).collect();
    ungrouped.retain(|command| !command.is_hide_set());
    let name_width = ungrouped
        .iter()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or(0);

    let mut sections = String::new();
    for &(heading, rows) in GROUPS {
        let mut commands = Vec::new();
        // Commands that this program does not have are skipped.
        for row in rows {
            if let Some(index) = ungrouped
                .iter()
                .position(|command| command.get_name() == row.name)
            {
                commands.push(ungrouped.remove(index));
            }
        }
        sections += &render_section(heading, &commands, name_width);
    }
    sections += &render_section("Other commands", &ungrouped, name_width);

    let style = *program.get_styles().get_header();
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{sections}{style}Options:{style:#}\n{{options}}{{after-help}}"
    ))
}

/// A heading and its commands. Names are padded to `width`, so that all sections have the same
/// columns.
fn render_section(heading: &'static str, commands: &[&Command], width: usize) -> String {
    if commands.is_empty() {
        return String::new();
    }

    let rows = commands.iter().map(|command| {
        Command::new(format!("{:width$}", command.get_name()))
            .about(command.get_about().cloned().unwrap_or_default())
            .visible_aliases(command.get_visible_aliases().map(str::to_owned))
    });
    let mut group = Command::new("group")
        .subcommands(rows)
        .subcommand_help_heading(heading)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template("{all-args}");
    format!("{}\n", group.render_help().ansi())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_group_is_still_listed() {
        let program = Command::new("q").subcommands([
            Command::new("novel").about("New"),
            Command::new("put").about("Write"),
            Command::new("get").about("Read"),
            Command::new("secret").hide(true),
        ]);

        let help = with_grouped_help(program).render_help().to_string();

        assert!(
            help.contains("\n\nKeys:\n  get    Read\n  put    Write\n\n"),
            "{help}"
        );
        assert!(
            help.contains("\n\nOther commands:\n  novel  New\n\nOptions:\n"),
            "{help}"
        );
        assert!(
            !help.contains("Servers") && !help.contains("secret"),
            "{help}"
        );
    }
}
