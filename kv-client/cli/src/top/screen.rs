//! The state of `top`, and how keys change it.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_proto::{cluster::Cluster, usage::Usage};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::TableState;

use crate::overview::name;

/// What the screen shows.
#[derive(Default)]
pub(super) struct Screen {
    pub(super) cluster: Cluster,
    pub(super) selected: TableState,
    /// The peer URL of a new member, while it is typed.
    pub(super) url: Option<String>,
    /// A question that waits for Y or N, and what Y does.
    pub(super) question: Option<(String, Pressed)>,
    /// Whether an action is in progress.
    pub(super) is_working: bool,
    /// The result of the last action.
    pub(super) message: String,
    /// Why there is no new report.
    pub(super) lost: Option<String>,
    /// Who loads the store, or why that is not known.
    pub(super) usage: Option<Result<Usage, String>>,
    /// Whether that is shown in place of what has happened. A tall terminal shows both.
    pub(super) is_usage_chosen: bool,
}

/// A change that a key starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Lead(String),
    Promote(String),
    Remove(String),
    /// Adds a voter with this peer URL.
    Add(String),
    Defragment,
    BackUp(PathBuf),
    ClearAlarms,
}

pub(super) enum Pressed {
    Nothing,
    Quit,
    Do(Action),
}

impl Screen {
    pub(super) fn is_empty(&self) -> bool {
        self.cluster.members.is_empty()
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Pressed {
        self.message.clear();
        let is_interrupt =
            key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
        if self.url.is_some() && !is_interrupt {
            self.type_url(key.code);
            return Pressed::Nothing;
        }
        if let Some((_, confirmed)) = self.question.take() {
            return match key.code {
                KeyCode::Char('y' | 'Y') => confirmed,
                _ if is_interrupt => Pressed::Quit,
                _ => Pressed::Nothing,
            };
        }
        let selected = self
            .selected
            .selected()
            .and_then(|at| self.cluster.members.get(at));
        let (question, action) = match (key.code, selected) {
            _ if is_interrupt => return Pressed::Quit,
            (KeyCode::Char('q' | 'Q') | KeyCode::Esc, _) => return self.quit(),
            (KeyCode::Up | KeyCode::Char('k'), _) => return self.select(-1),
            (KeyCode::Down | KeyCode::Char('j'), _) => return self.select(1),
            (KeyCode::Char('l' | 'L'), Some(member)) if member.role != "leader" => (
                format!("Make {} the leader?", name(member)),
                Action::Lead(member.id.clone()),
            ),
            (KeyCode::Char('p' | 'P'), Some(member)) if member.role == "learner" => (
                format!("Make {} a voter?", name(member)),
                Action::Promote(member.id.clone()),
            ),
            (KeyCode::Char('d' | 'D'), Some(member)) => (
                format!("Remove {} permanently?", name(member)),
                Action::Remove(member.id.clone()),
            ),
            (KeyCode::Char('u' | 'U'), _) => {
                self.is_usage_chosen = !self.is_usage_chosen;
                return Pressed::Nothing;
            }
            (KeyCode::Char('a' | 'A'), _) => {
                self.url = Some(String::new());
                return Pressed::Nothing;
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
            _ => return Pressed::Nothing,
        };
        self.question = Some((question, Pressed::Do(action)));
        Pressed::Nothing
    }

    fn quit(&mut self) -> Pressed {
        if !self.is_working {
            return Pressed::Quit;
        }
        let question = "Still working: an unfinished backup would be discarded. Quit?";
        self.question = Some((question.to_owned(), Pressed::Quit));
        Pressed::Nothing
    }

    /// Handles a key while the peer URL of a new member is typed.
    fn type_url(&mut self, key: KeyCode) {
        let mut url = self.url.take().unwrap_or_default();
        match key {
            KeyCode::Enter if !url.is_empty() => {
                let question = format!("Add a member at {url}?");
                self.question = Some((question, Pressed::Do(Action::Add(url))));
                return;
            }
            KeyCode::Esc => return,
            KeyCode::Backspace => drop(url.pop()),
            KeyCode::Char(char) => url.push(char),
            _ => {}
        }
        self.url = Some(url);
    }

    fn select(&mut self, step: isize) -> Pressed {
        let last = self.cluster.members.len().saturating_sub(1);
        let next = self
            .selected
            .selected()
            .map_or(0, |at| at.saturating_add_signed(step).min(last));
        self.selected.select(Some(next));
        Pressed::Nothing
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::overview::tests::cluster;

    pub(in crate::top) fn screen() -> Screen {
        Screen {
            cluster: cluster(),
            ..Screen::default()
        }
    }

    #[test]
    fn only_learners_can_be_promoted() {
        let mut screen = screen();
        screen.cluster.members[0].role = "learner".to_owned();
        for (member, is_asked) in [(0, true), (1, false)] {
            screen.selected.select(Some(member));
            screen.press(KeyCode::Char('p').into());
            assert_eq!(screen.question.take().is_some(), is_asked, "{member}");
        }
    }

    #[test]
    fn changes_are_confirmed() {
        let mut screen = screen();
        let mut press = |key: char| match screen.press(KeyCode::Char(key).into()) {
            Pressed::Do(action) => Some(action),
            Pressed::Nothing | Pressed::Quit => None,
        };
        // Nothing is selected yet.
        assert_eq!([press('d'), press('y')], [None, None]);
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
        let mut screen = screen();
        let quits = |screen: &mut Screen, key: char| {
            matches!(screen.press(KeyCode::Char(key).into()), Pressed::Quit)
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
        let mut screen = screen();
        let mut press = |keys: &[KeyCode]| {
            keys.iter()
                .fold(None, |_, key| match screen.press((*key).into()) {
                    Pressed::Do(action) => Some(action),
                    Pressed::Nothing | Pressed::Quit => None,
                })
        };
        let typed = |text: &str| -> Vec<KeyCode> { text.chars().map(KeyCode::Char).collect() };
        // While the address is typed, the keys have no other meaning.
        assert_eq!(press(&typed("ahttp://d:2380q")), None);
        assert_eq!(press(&[KeyCode::Backspace, KeyCode::Enter]), None);
        assert_eq!(
            press(&typed("y")),
            Some(Action::Add("http://d:2380".to_owned()))
        );
        assert_eq!(
            press(&[KeyCode::Char('a'), KeyCode::Enter, KeyCode::Char('y')]),
            None
        );
        assert_eq!(press(&[KeyCode::Esc, KeyCode::Char('y')]), None);
    }
}
