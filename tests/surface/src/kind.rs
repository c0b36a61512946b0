//! The files of a listing.
//!
//! A listing records the public surface of a release: everything that users can rely on, one item
//! per line. Tests compare it with the current code.

/// A part of the public surface, which has its own file in a listing.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Commands of `quorate`, and their aliases.
    Commands,
    /// Their flags, arguments and possible values.
    Flags,
    /// Environment variables that set a flag.
    FlagVariables,
    /// All other environment variables that `quorate` reads, or sets for programs that it runs.
    OtherVariables,
    /// The names of symbolic links through which `quorate` acts as another program.
    Links,
    /// Exit codes, each with a case in which it occurs.
    ExitCodes,
    /// Fields in the output of `-w json`.
    CommandFields,
    /// HTTP routes and gRPC methods.
    Routes,
    /// Fields in JSON responses.
    RouteFields,
    /// Fields in the reports about a cluster, which have both a route and a command.
    ReportFields,
    /// Names, types and labels of metrics.
    Metrics,
    /// Public items of the libraries.
    Items,
    /// All members of their exhaustive types, and the required ones of their traits.
    Shapes,
    /// The command line of the example `shop`.
    Shop,
    /// The command line of the example `library`.
    Library,
}

impl Kind {
    pub(crate) fn file_name(self) -> &'static str {
        match self {
            Kind::Commands => "commands.txt",
            Kind::Flags => "flags.txt",
            Kind::FlagVariables => "flag-variables.txt",
            Kind::OtherVariables => "other-variables.txt",
            Kind::Links => "links.txt",
            Kind::ExitCodes => "exit-codes.txt",
            Kind::CommandFields => "command-fields.txt",
            Kind::Routes => "routes.txt",
            Kind::RouteFields => "route-fields.txt",
            Kind::ReportFields => "report-fields.txt",
            Kind::Metrics => "metrics.txt",
            Kind::Items => "items.txt",
            Kind::Shapes => "shapes.txt",
            Kind::Shop => "example-shop.txt",
            Kind::Library => "example-library.txt",
        }
    }
}
