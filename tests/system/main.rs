//! Tests of the whole system, on real processes and in real containers.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

mod announce;
mod audit;
mod behind_balancer;
mod chaos;
// The repository's `.gitattributes` and `.gitignore`.
mod checkout;
// Membership changes under load.
mod churn;
mod clients;
mod commands;
mod console;
mod console_network;
mod console_services;
mod console_system;
mod containers;
// Archives and standby clusters.
mod copies;
mod demo;
mod diagnosis;
mod disk;
// The client library's typed documents.
mod documents;
mod elections;
// How commands and nodes exit.
mod erasing;
mod etcdctl;
mod exits;
// Warnings about stores that are open to other machines.
mod exposure;
// Watches and leases across leader failures.
mod client_failover;
// Members that return with older or empty disks.
mod forks;
// The web app's form, in a browser.
mod form;
mod guards;
mod history;
mod input;
mod like_etcd;
mod like_haproxy;
mod limits;
// Live updates of open web pages.
mod live;
mod migrate;
mod names;
mod no_quorum;
mod observe;
mod operating;
mod procedures;
mod protocols;
mod public_site;
mod quotas;
mod registration;
mod restarts;
// Permissions of the balancer and the web app.
mod permissions;
mod routes;
mod salvage;
mod services;
// Full stores and full disks.
mod space;
// Members that cannot serve clients yet.
mod starting;
// Compatibility of the public interfaces.
mod surface;
mod threads;
mod tls;
// Features that etcd has added since 3.5.
mod etcd_3_7;
mod traces;
mod undo;
// The warnings of a debug build.
mod unoptimized;
mod upgrade;
