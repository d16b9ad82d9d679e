//! API errors and their conversion to gRPC statuses, which happens nowhere else.

use quorate_domain::plan::OperationProblem;
use quorate_domain::rule::Rule;
use quorate_domain::spec::ConfigProblem;
use quorate_domain::state::alarm::bounded;
use quorate_domain::status::view::ControllerInfo;
use quorate_domain::{Rejection, rule};
use quorate_pb::{details, v1};
use quorate_types::ClusterName;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::LEADER_HEADER;
use crate::auth::AuthError;
use crate::handlers::access::AccessError;
use crate::handlers::nodes::NodeError;
use crate::source::ProposeError;

/// Maximum number of characters of a request value that an error echoes.
const VALUE_CHARS_MAX: usize = 100;
/// Maximum number of cluster configuration problems listed in an API error's message and in its
/// details.
const PROBLEMS_MAX: usize = 5;
const INFOS_MAX: usize = 20;
/// Maximum number of cluster names in an error message, which must fit in the response headers.
const LISTED_CLUSTERS_MAX: usize = 20;

/// Error of an API call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request field is invalid.
    #[error("{field}: {problem}")]
    Field { field: &'static str, value: String, problem: String },
    #[error("cluster {name} does not exist; known clusters: {}", list(known))]
    NoCluster { name: ClusterName, known: Vec<ClusterName> },
    /// The operation does not exist or is no longer retained.
    #[error("operation {id} of cluster {cluster} does not exist or is no longer retained")]
    NoOperation {
        cluster: ClusterName,
        /// ID of the operation that was not found, or 0 if the latest was requested.
        id: u64,
    },
    #[error("this node is not the Raft leader; {}", leader_text(leader.as_ref()))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<ControllerInfo>,
    },
    /// The control plane is temporarily unavailable. Nothing was changed.
    #[error("the control plane is unavailable: {why}")]
    Unavailable { why: String },
    #[error("the outcome is unknown: timed out waiting for the change to be committed")]
    UnknownOutcome,
    /// The control plane's state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The checks that precede an operation, such as a switchover, found these problems. Never
    /// empty.
    #[error("{}", join(.0))]
    Checks(Vec<OperationProblem>),
    /// An API call about a control plane node, such as adding or removing it, failed.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Authentication or authorization failed.
    #[error(transparent)]
    Denied(#[from] AuthError),
    /// A change to API tokens, authentication or encryption between nodes was refused.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The cluster configuration is invalid. The list of problems is never empty.
    #[error("{}", join_spec(.0))]
    Spec(Vec<ConfigProblem>),
    /// Parameters cannot be validated until a member reports its settings catalog.
    #[error(
        "could not validate the change: no member of cluster {cluster} has reported its \
         PostgreSQL parameters to the Raft leader yet"
    )]
    NoCatalog { cluster: ClusterName },
    #[error(
        "could not validate encryption_required: PostgreSQL on {members} has not reported whether \
         it accepts TLS connections"
    )]
    TlsUnknown { members: String },
    #[error("the command was committed but had no effect")]
    NoEffect,
    #[error("too many watches on this node (limit {max})")]
    TooManyWatches { max: usize },
    #[error("too many proxies are connected to the Raft leader (limit {max})")]
    TooManyProxies { max: usize },
    /// The call was not started, and can be retried.
    #[error("this node is busy with other status requests")]
    Busy,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error("the request is for control plane {meant:?}, but this is control plane {this}")]
    OtherControlPlane {
        /// Name of the control plane that the caller intended to reach.
        meant: String,
        /// Name of the control plane that actually received the call.
        this: String,
    },
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Error::NotLeader { leader },
            ProposeError::Unknown => Error::UnknownOutcome,
            ProposeError::Unavailable { why } => Error::Unavailable { why },
        }
    }
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            // Multiple problems share no specific code.
            Error::Checks(problems) if problems.len() != 1 => Code::FailedPrecondition,
            _ => grpc_code(self.rule().code),
        }
    }

    /// Returns the rule, a machine-readable error code, for this API error.
    pub fn rule(&self) -> Rule {
        match self {
            Error::Field { .. } => rule!("request.valid"),
            Error::NoCluster { .. } => rule!("cluster.exists"),
            Error::NoOperation { .. } => rule!("operation.exists"),
            Error::NotLeader { .. } => rule!("leader.here"),
            Error::Unavailable { .. } => rule!("leader.available"),
            Error::UnknownOutcome => rule!("outcome.known"),
            Error::Rejected(rejection) => rejection.rule(),
            Error::Checks(problems) => {
                problems.first().map_or(rule!("operation.checks"), |p| p.rule())
            }
            Error::Node(problem) => problem.rule(),
            Error::Denied(denied) => denied.rule(),
            Error::Access(problem) => problem.rule(),
            Error::Spec(_) => rule!("spec.valid"),
            Error::NoCatalog { .. } => rule!("spec.catalogue"),
            Error::TlsUnknown { .. } => rule!("spec.tls-reported"),
            Error::NoEffect => rule!("command.effect"),
            Error::TooManyWatches { .. } | Error::TooManyProxies { .. } => rule!("watch.bound"),
            Error::Busy => rule!("api.busy"),
            Error::ShuttingDown => rule!("node.serving"),
            Error::OtherControlPlane { .. } => rule!("control-plane.same"),
        }
    }

    /// Returns the machine-readable details of this API error, one per problem.
    pub fn infos(&self) -> Vec<v1::ErrorInfo> {
        let info = |rule: Rule, message: String| v1::ErrorInfo {
            rule: rule.name.to_owned(),
            message,
            hint: rule.hint.to_owned(),
            ..Default::default()
        };
        if let Error::Checks(problems) = self {
            return problems.iter().map(|p| info(p.rule(), p.to_string())).collect();
        }
        if let Error::Spec(problems) = self {
            let one = |p: &ConfigProblem| v1::ErrorInfo {
                field: bounded(&p.key),
                value: truncate_value(&p.value),
                hint: bounded(&p.hint),
                ..info(rule!("spec.valid"), spec_problem(p))
            };
            return problems.iter().take(INFOS_MAX).map(one).collect();
        }
        let mut only = info(self.rule(), self.to_string());
        match self {
            Error::Field { field, value, .. } => {
                only.field = (*field).to_owned();
                only.value = truncate_value(value);
            }
            Error::NoCluster { name, .. } => {
                only.field = "cluster".to_owned();
                only.value = name.to_string();
            }
            Error::NoOperation { id, .. } => {
                only.field = "operation".to_owned();
                only.value = id.to_string();
            }
            Error::NotLeader { leader: Some(leader) } => {
                only.leader_address = leader.address.clone();
            }
            _ => {}
        }
        vec![only]
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let (code, message, infos) = (error.code(), error.to_string(), error.infos());
        let bytes = details::encode(code.into(), &message, &infos);
        let mut metadata = MetadataMap::new();
        let leader = infos.iter().map(|i| i.leader_address.as_str()).find(|a| !a.is_empty());
        if let Some(address) = leader
            && let Ok(value) = address.parse()
        {
            metadata.insert(LEADER_HEADER, value);
        }
        Status::with_details_and_metadata(code, message, bytes.into(), metadata)
    }
}

fn grpc_code(code: rule::RuleCode) -> Code {
    match code {
        rule::RuleCode::Invalid => Code::InvalidArgument,
        rule::RuleCode::Missing => Code::NotFound,
        rule::RuleCode::Exists => Code::AlreadyExists,
        rule::RuleCode::Refused => Code::FailedPrecondition,
        rule::RuleCode::Stale => Code::Aborted,
        rule::RuleCode::Unavailable => Code::Unavailable,
        rule::RuleCode::Unknown => Code::DeadlineExceeded,
        rule::RuleCode::Exhausted => Code::ResourceExhausted,
        rule::RuleCode::Denied => Code::PermissionDenied,
        rule::RuleCode::Unproven => Code::Unauthenticated,
    }
}

fn truncate_value(value: &str) -> String {
    value.chars().take(VALUE_CHARS_MAX).collect()
}

fn leader_text(leader: Option<&ControllerInfo>) -> String {
    match leader {
        Some(l) => format!("the Raft leader is {} at {}", l.name, l.address),
        None => "no Raft leader is known".to_owned(),
    }
}

fn list(names: &[ClusterName]) -> String {
    match names {
        [] => "none".to_owned(),
        _ if names.len() > LISTED_CLUSTERS_MAX => {
            let (listed, others) = names.split_at(LISTED_CLUSTERS_MAX);
            format!("{} and {} more", list(listed), others.len())
        }
        _ => names.iter().map(ClusterName::as_str).collect::<Vec<_>>().join(", "),
    }
}

fn join_spec(problems: &[ConfigProblem]) -> String {
    problems.iter().take(PROBLEMS_MAX).map(spec_problem).collect::<Vec<_>>().join("; ")
}

/// Describes what is wrong with an option of the cluster configuration. The fix goes into the
/// error's hint instead.
fn spec_problem(p: &ConfigProblem) -> String {
    let short =
        ConfigProblem::new(bounded(&p.key), truncate_value(&p.value), bounded(&p.problem), "");
    short.without_hint()
}

fn join(problems: &[OperationProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::membership::MembershipRefusal;
    use quorate_domain::state::nodes::NodesRejection;
    use quorate_types::{Epoch, MemberName};

    use super::*;

    fn cluster(name: &str) -> ClusterName {
        ClusterName::new(name).unwrap()
    }

    fn stale() -> Error {
        Rejection::StaleEpoch { expected: Epoch(3), actual: Epoch(4) }.into()
    }

    #[test]
    fn errors_map_to_status_codes_and_rules() {
        let (name, known) = ("n9".to_owned(), vec![]);
        let (gone, early) = (NodesRejection::Unknown { id: 9 }, MembershipRefusal::NotActive);
        let there = MembershipRefusal::ClusterExists { cluster: cluster("a") };
        let field = Error::Field { field: "target", value: "X".into(), problem: "bad".into() };
        let missing = Error::NoCluster { name: cluster("a"), known: vec![] };
        let member = MemberName::new("b").unwrap();
        let cases = [
            (field, Code::InvalidArgument, "request.valid"),
            (missing, Code::NotFound, "cluster.exists"),
            (stale(), Code::Aborted, "epoch.current"),
            (Error::UnknownOutcome, Code::DeadlineExceeded, "outcome.known"),
            (Error::NotLeader { leader: None }, Code::Unavailable, "leader.here"),
            (Error::TooManyWatches { max: 1 }, Code::ResourceExhausted, "watch.bound"),
            (NodeError::UnknownController { name, known }.into(), Code::NotFound, "node.exists"),
            (Rejection::Nodes(gone).into(), Code::NotFound, "node.exists"),
            (Rejection::Membership(early).into(), Code::Aborted, "member.remove-while-active"),
            (Rejection::Membership(there).into(), Code::AlreadyExists, "cluster.new"),
            (
                Rejection::OperationUnderWay { id: 1 }.into(),
                Code::FailedPrecondition,
                "operation.one-at-a-time",
            ),
            (
                Error::Checks(vec![OperationProblem::UnknownMember(member.clone())]),
                Code::NotFound,
                "member.exists",
            ),
            (
                Error::Checks(vec![OperationProblem::NotStreaming(member)]),
                Code::FailedPrecondition,
                "switchover.target-streams",
            ),
        ];
        for (error, code, rule) in cases {
            assert_eq!((error.code(), error.rule().name), (code, rule), "{error}");
            let status = Status::from(error);
            let infos = details::decode(status.details());
            assert_eq!((status.code(), infos[0].rule.as_str()), (code, rule));
            assert!(!infos[0].hint.is_empty(), "{rule} has no hint");
        }
    }

    fn not_leader_status(address: &str) -> Status {
        let (name, address) = ("n2".to_owned(), address.to_owned());
        let leader = Some(ControllerInfo { id: 2, name, address, ..ControllerInfo::default() });
        Error::NotLeader { leader }.into()
    }

    #[test]
    fn the_leader_is_in_metadata_and_details() {
        let status = not_leader_status("10.0.0.2:7401");
        assert_eq!(status.metadata().get(LEADER_HEADER).unwrap(), "10.0.0.2:7401");
        assert_eq!(details::decode(status.details())[0].leader_address, "10.0.0.2:7401");
        assert!(status.message().contains("n2 at 10.0.0.2:7401"));
    }

    #[test]
    fn invalid_leader_address_is_left_out_of_metadata() {
        let status = not_leader_status("bad\nvalue");
        assert!(status.metadata().get(LEADER_HEADER).is_none());
    }

    #[test]
    fn each_problem_is_a_detail_and_long_values_are_truncated() {
        let (a, b) = (MemberName::new("a").unwrap(), MemberName::new("b").unwrap());
        let problems = vec![OperationProblem::Tagged(a), OperationProblem::NotReporting(b)];
        let status = Status::from(Error::Checks(problems));
        assert_eq!(details::decode(status.details()).len(), 2);
        let value = "ä".repeat(5000);
        let field = Error::Field { field: "cluster", value, problem: "bad".into() };
        assert_eq!(field.infos()[0].value.chars().count(), VALUE_CHARS_MAX);
    }
}
