//! The state of `top`, and how key presses change it.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_proto::{cluster::Cluster, usage::Usage};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::TableState;

use crate::overview::member_name;

/// What the screen shows.
#[derive(Default)]
pub(super) struct Screen {
    pub(super) cluster: Cluster,
    /// The command that lists the problems for which the screen has no room.
    pub(super) status_command: String,
    pub(super) table_state: TableState,
    /// The peer URL of a new member, while it is typed.
    pub(super) peer_url_input: Option<String>,
    /// A question that waits for Y or N, and what Y does.
    pub(super) confirmation: Option<(String, KeyOutcome)>,
    /// Whether an action is in progress.
    pub(super) is_working: bool,
    /// The result of the last action.
    pub(super) message: String,
    /// Why the last request for a cluster report has failed, if it has.
    pub(super) report_error: Option<String>,
    /// The usage statistics by client and prefix, or the error of their request. `None` until the
    /// first response.
    pub(super) usage: Option<Result<Usage, String>>,
    /// Whether `usage` is shown in place of the recent events. A tall terminal shows both.
    pub(super) shows_usage: bool,
}

/// A change that a key press starts. The first three variants hold the ID of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    TransferLeader(String),
    Promote(String),
    Remove(String),
    /// Adds a voter with this peer URL.
    Add(String),
    Defragment,
    BackUp(PathBuf),
    ClearAlarms,
}

pub(super) enum KeyOutcome {
    Nothing,
    Quit,
    Run(Action),
}

impl Screen {
    pub(super) fn awaits_first_report(&self) -> bool {
        self.cluster.members.is_empty()
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> KeyOutcome {
        self.message.clear();
        let is_interrupt =
            key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);

        if self.peer_url_input.is_some() && !is_interrupt {
            self.edit_peer_url(key.code);
            return KeyOutcome::Nothing;
        }

        if let Some((_question, outcome_if_confirmed)) = self.confirmation.take() {
            return match key.code {
                KeyCode::Char('y' | 'Y') => outcome_if_confirmed,
                _ if is_interrupt => KeyOutcome::Quit,
                _ => KeyOutcome::Nothing,
            };
        }

        let selected = self
            .table_state
            .selected()
            .and_then(|index| self.cluster.members.get(index));
        let (question, action) = match (key.code, selected) {
            _ if is_interrupt => return KeyOutcome::Quit,
            (KeyCode::Char('q' | 'Q') | KeyCode::Esc, _) => return self.request_quit(),
            (KeyCode::Up | KeyCode::Char('k'), _) => return self.move_selection(-1),
            (KeyCode::Down | KeyCode::Char('j'), _) => return self.move_selection(1),
            (KeyCode::Char('l' | 'L'), Some(member)) if member.role != "leader" => (
                format!("Make {} the leader?", member_name(member)),
                Action::TransferLeader(member.id.clone()),
            ),
            (KeyCode::Char('p' | 'P'), Some(member)) if member.role == "learner" => (
                format!("Make {} a voter?", member_name(member)),
                Action::Promote(member.id.clone()),
            ),
            (KeyCode::Char('d' | 'D'), Some(member)) => (
                format!("Remove {} permanently?", member_name(member)),
                Action::Remove(member.id.clone()),
            ),
            (KeyCode::Char('u' | 'U'), _) => {
                self.shows_usage = !self.shows_usage;
                return KeyOutcome::Nothing;
            }
            (KeyCode::Char('a' | 'A'), _) => {
                self.peer_url_input = Some(String::new());
                return KeyOutcome::Nothing;
            }
            (KeyCode::Char('f' | 'F'), _) => (
                "Defragment all members, one after another?".to_owned(),
                Action::Defragment,
            ),
            (KeyCode::Char('b' | 'B'), _) => {
                let now = SystemTime::now()
                    .duration_since(UNIX_EPOCH)
                    .unwrap_or_default();
                let file = format!("quorate-{}.db", now.as_secs());
                (
                    format!("Save a backup to {file} in this directory?"),
                    Action::BackUp(file.into()),
                )
            }
            (KeyCode::Char('c' | 'C'), _) => ("Disarm all alarms?".to_owned(), Action::ClearAlarms),
            _ => return KeyOutcome::Nothing,
        };

        self.confirmation = Some((question, KeyOutcome::Run(action)));
        KeyOutcome::Nothing
    }

    fn request_quit(&mut self) -> KeyOutcome {
        if !self.is_working {
            return KeyOutcome::Quit;
        }

        let question = "Still working: an unfinished backup would be discarded. Quit?";
        self.confirmation = Some((question.to_owned(), KeyOutcome::Quit));
        KeyOutcome::Nothing
    }

    /// Handles a key while the peer URL of a new member is typed.
    fn edit_peer_url(&mut self, key: KeyCode) {
        let mut url = self.peer_url_input.take().unwrap_or_default();
        match key {
            KeyCode::Enter if !url.is_empty() => {
                let question = format!("Add a member at {url}?");
                self.confirmation = Some((question, KeyOutcome::Run(Action::Add(url))));
                return;
            }
            KeyCode::Esc => return,
            KeyCode::Backspace => drop(url.pop()),
            KeyCode::Char(char) => url.push(char),
            _ => {}
        }
        self.peer_url_input = Some(url);
    }

    fn move_selection(&mut self, step: isize) -> KeyOutcome {
        let last = self.cluster.members.len().saturating_sub(1);
        let next = self
            .table_state
            .selected()
            .map_or(0, |index| index.saturating_add_signed(step).min(last));
        self.table_state.select(Some(next));
        KeyOutcome::Nothing
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::overview::tests::sample_cluster;

    pub(in crate::top) fn sample_screen() -> Screen {
        Screen {
            cluster: sample_cluster(),
            ..Screen::default()
        }
    }

    #[test]
    fn only_learners_can_be_promoted() {
        let mut screen = sample_screen();
        screen.cluster.members[0].role = "learner".to_owned();
        for (member, expects_confirmation) in [(0, true), (1, false)] {
            screen.table_state.select(Some(member));
            screen.handle_key(KeyCode::Char('p').into());
            assert_eq!(
                screen.confirmation.take().is_some(),
                expects_confirmation,
                "{member}"
            );
        }
    }

    #[test]
    fn changes_are_confirmed() {
        let mut screen = sample_screen();
        let mut press = |key: char| match screen.handle_key(KeyCode::Char(key).into()) {
            KeyOutcome::Run(action) => Some(action),
            KeyOutcome::Nothing | KeyOutcome::Quit => None,
        };

        // Nothing is selected yet, so `d` (remove) does nothing.
        assert_eq!([press('d'), press('y')], [None, None]);
        // `j` selects the next member. Its removal is declined, and that of the next confirmed.
        assert_eq!([press('j'), press('d'), press('n')], [None, None, None]);
        assert_eq!(
            [press('j'), press('d'), press('y')],
            [None, None, Some(Action::Remove("2".to_owned()))]
        );

        assert_eq!([press('c'), press('y')], [None, Some(Action::ClearAlarms)]);
        assert_eq!([press('f'), press('y')], [None, Some(Action::Defragment)]);
        assert_eq!(press('b'), None);
        assert!(matches!(press('y'), Some(Action::BackUp(_))));
    }

    #[test]
    fn quitting_is_only_confirmed_while_something_is_in_progress() {
        let mut screen = sample_screen();
        let quits = |screen: &mut Screen, key: char| {
            matches!(
                screen.handle_key(KeyCode::Char(key).into()),
                KeyOutcome::Quit
            )
        };
        assert!(quits(&mut screen, 'q'));

        screen.is_working = true;
        assert!(!quits(&mut screen, 'q'));
        assert!(!quits(&mut screen, 'n'));
        assert!(!quits(&mut screen, 'q'));
        assert!(quits(&mut screen, 'y'));
    }

    #[test]
    fn a_new_member_needs_an_address() {
        let mut screen = sample_screen();
        let mut press = |keys: &[KeyCode]| {
            keys.iter()
                .fold(None, |_, key| match screen.handle_key((*key).into()) {
                    KeyOutcome::Run(action) => Some(action),
                    KeyOutcome::Nothing | KeyOutcome::Quit => None,
                })
        };
        let key_codes = |text: &str| -> Vec<KeyCode> { text.chars().map(KeyCode::Char).collect() };

        // `a` starts the input of the address. While it is typed, keys such as `q` have no other
        // meaning.
        assert_eq!(press(&key_codes("ahttp://d:2380q")), None);
        assert_eq!(press(&[KeyCode::Backspace, KeyCode::Enter]), None);
        assert_eq!(
            press(&key_codes("y")),
            Some(Action::Add("http://d:2380".to_owned()))
        );

        // An empty address is not accepted, and Esc cancels the input.
        assert_eq!(
            press(&[KeyCode::Char('a'), KeyCode::Enter, KeyCode::Char('y')]),
            None
        );
        assert_eq!(press(&[KeyCode::Esc, KeyCode::Char('y')]), None);
    }
}
