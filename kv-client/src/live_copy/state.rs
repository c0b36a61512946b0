//! The contents and problems of a live copy, and how the items of a watch change them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kv_proto::mvccpb::KeyValue;
use kv_proto::mvccpb::event::EventType;
use serde::{Serialize, de::DeserializeOwned};

use super::{CopyProblem, DocumentMap};
use crate::{Document, Documents, Error, Followed};

pub(super) struct State<T> {
    /// `None` until the first read.
    pub(super) documents: Option<DocumentMap<T>>,
    pub(super) change_count: u64,
    /// The current problems, numbered from 1 in the order in which they arose.
    pub(super) problems: BTreeMap<u64, CopyProblem>,
    /// Whether the last attempt to read or follow the documents has failed.
    has_failed: bool,
    problem_count: u64,
    /// The number of the current refusal.
    refusal: Option<u64>,
    /// Every stored document, valid or not, by name.
    stored: HashMap<String, Stored>,
}

struct Stored {
    /// Recognizes a document that is read again. After a restore, the same revision can have
    /// another value, so the hash covers both.
    hash: u64,
    /// The number of its problem, if it is invalid.
    problem: Option<u64>,
}

impl<T> State<T> {
    pub(super) fn is_connected(&self) -> bool {
        self.documents.is_some() && !self.has_failed
    }
}

impl<T: Serialize + DeserializeOwned + Clone> State<T> {
    pub(super) fn apply(&mut self, documents: &Documents<T>, item: Followed) {
        self.has_failed = false;
        let refusal = self.refusal.take();
        self.remove_problem(refusal);

        match item {
            Followed::All(kvs) => self.replace_all(documents, &kvs),
            Followed::Events(events) => {
                for event in &events {
                    match (event.r#type(), &event.kv) {
                        (EventType::Put, Some(kv)) => {
                            self.put(documents.name_of(kv), kv, documents)
                        }
                        (EventType::Delete, Some(kv)) => self.delete(&documents.name_of(kv)),
                        (_, None) => {}
                    }
                }
            }
        }
    }

    pub(super) fn disconnect(&mut self, prefix: &str, error: Error) {
        if !self.has_failed {
            tracing::warn!(prefix, %error, "cannot follow the documents; trying again");
        }
        self.has_failed = true;

        if error.is_refusal() && self.refusal.is_none() {
            self.refusal = Some(self.add_problem(CopyProblem::Refused(error)));
        }
    }

    fn replace_all(&mut self, documents: &Documents<T>, kvs: &[KeyValue]) {
        if self.documents.is_none() {
            // The first read is a change even if it finds nothing.
            self.documents_mut();
        }

        let mut absent: HashSet<String> = self.stored.keys().cloned().collect();
        for kv in kvs {
            let name = documents.name_of(kv);
            absent.remove(&name);
            self.put(name, kv, documents);
        }

        for name in absent {
            self.delete(&name);
        }
    }

    fn put(&mut self, name: String, kv: &KeyValue, documents: &Documents<T>) {
        let mut hasher = DefaultHasher::new();
        (kv.mod_revision, &kv.value).hash(&mut hasher);
        let hash = hasher.finish();
        match self.stored.get(&name) {
            Some(stored) if stored.hash == hash => return,
            Some(stored) => self.remove_problem(stored.problem),
            None => {}
        }

        let problem = match parse(&name, kv) {
            Ok(document) => {
                self.documents_mut().insert(name.clone(), document);
                None
            }
            Err(error) => {
                let problem = CopyProblem::Invalid {
                    name: name.clone(),
                    revision: kv.mod_revision,
                    message: error.to_string(),
                };
                tracing::warn!(prefix = documents.prefix(), %problem, "ignored a value");
                Some(self.add_problem(problem))
            }
        };
        self.stored.insert(name, Stored { hash, problem });
    }

    fn delete(&mut self, name: &str) {
        let problem = self.stored.remove(name).and_then(|stored| stored.problem);
        self.remove_problem(problem);

        if self
            .documents
            .as_ref()
            .is_some_and(|all| all.contains_key(name))
        {
            self.documents_mut().remove(name);
        }
    }

    /// Copies the map only if a reader still holds it.
    fn documents_mut(&mut self) -> &mut BTreeMap<String, Document<T>> {
        self.change_count += 1;
        Arc::make_mut(self.documents.get_or_insert_default())
    }

    fn add_problem(&mut self, problem: CopyProblem) -> u64 {
        self.problem_count += 1;
        self.problems.insert(self.problem_count, problem);
        self.problem_count
    }

    fn remove_problem(&mut self, number: Option<u64>) {
        if let Some(number) = number {
            self.problems.remove(&number);
        }
    }
}

fn parse<T: DeserializeOwned>(name: &str, kv: &KeyValue) -> serde_json::Result<Document<T>> {
    // Different keys would get the same name.
    if std::str::from_utf8(&kv.key).is_err() {
        return Err(serde::de::Error::custom("the key is not UTF-8"));
    }
    Document::parse(name, kv)
}

impl<T> Default for State<T> {
    fn default() -> State<T> {
        State {
            documents: None,
            change_count: 0,
            problems: BTreeMap::new(),
            has_failed: false,
            problem_count: 0,
            refusal: None,
            stored: HashMap::new(),
        }
    }
}
