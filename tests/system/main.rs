//! Tests of the whole system, on real processes and in real containers.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

mod announce;
mod audit;
mod chaos;
mod checkout;
mod churn;
mod clients;
mod commands;
mod console;
mod console_services;
mod containers;
mod copies;
mod demo;
mod diagnosis;
mod disk;
mod documents;
mod elections;
mod ending;
mod erasing;
mod etcdctl;
mod following;
mod forks;
mod form;
mod history;
mod input;
mod like_etcd;
mod like_haproxy;
mod limits;
mod live;
mod migrate;
mod no_quorum;
mod observe;
mod operating;
mod procedures;
mod protocols;
mod quotas;
mod registration;
mod restarts;
mod rights;
mod routes;
mod salvage;
mod services;
mod space;
mod starting;
mod surface;
mod threads;
mod tls;
mod todays_etcd;
mod traces;
mod undo;
mod unoptimized;
mod upgrade;
