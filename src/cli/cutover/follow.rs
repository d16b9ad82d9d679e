//! `hactl cluster follow`: makes a cluster the standby of an external primary.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::adoption::import::{
    access_difference, differing_parameters, weakened_from_cluster, weakened_settings,
};
use quorate_driver::REPLICATION_USER;
use quorate_pb::v1::{self, SourceAction, SourceStage};
use quorate_postgres::auth::internal_roles::SETUP_NOTICE;
use quorate_postgres::data_dir::replay_plan::ReplayFiles;
use tokio::net::TcpStream;

use super::import::{self, CHECKSUM_KEY, Preview, QUORUM_KEYS, RULES_KEY};
use super::patroni::{self, Patroni};
use super::servers::{LocalMember, Server, Servers, UNVERIFIED_KEY};
use super::side::{CutoverSide, parse_address};
use super::{KIND_KEY, SourceKind, checks, print_result, quorate};
use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::inspect::ps::DEFAULT_CONFIG_PATH;
use crate::render::output;

const SLOT_PREFIX: &str = "follow_";

/// Arguments of `hactl cluster follow`.
#[derive(Debug, Args)]
pub(crate) struct FollowArgs {
    /// Cluster name. Default: --cluster, or the only cluster
    name: Option<String>,
    /// Follow the Patroni cluster with this REST API, such as `http://10.0.0.1:8008`
    #[arg(long, value_name = "URL", group = "source")]
    from_patroni: Option<String>,
    /// Follow the primary among these servers. List every server that can become primary
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', group = "source")]
    from: Vec<String>,
    /// Follow the Quorate cluster of this hactl.toml, which has its endpoints and an admin token
    #[arg(long, value_name = "FILE", group = "source")]
    source_config: Option<PathBuf>,
    /// Let these members take over the data of the source's standbys on their hosts. Stop and
    /// disable those first
    #[arg(long, value_name = "MEMBER", value_delimiter = ',', group = "source")]
    take_over: Vec<String>,
    /// A patroni.yml with the credentials of Patroni's REST API. Default: those that `hactl init`
    /// saved
    #[arg(long, value_name = "FILE")]
    patroni_config: Option<PathBuf>,
    /// This node's hanode.toml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    config: PathBuf,
    /// Show the import and run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not wait until the members stream
    #[arg(long)]
    no_wait: bool,
    /// Accept md5 and trust for the superuser, also in later commands. They do not verify the server
    #[arg(long)]
    allow_unverified_login: bool,
    #[command(flatten)]
    consent: Consent,
}

/// A source that is being set up.
struct Setup {
    config: v1::SourceConfig,
    patroni: Option<Patroni>,
    quorate: Option<CutoverSide>,
    preview: Preview,
}

pub(crate) async fn run(mut context: CommandContext, args: &FollowArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    // Only the copy may take long.
    let copy_timeout = context.timeout;
    context.timeout = copy_timeout.min(crate::OPERATION_TIMEOUT);
    crate::operate::clusters::await_cluster(&mut context).await;
    let mut side = CutoverSide::open(&mut context, args.name.as_deref()).await?;
    let mut local = LocalMember::load(&args.config, &side)?;
    local.allows_unverified |= args.allow_unverified_login;
    if !args.take_over.is_empty() {
        side.timeout = copy_timeout;
        return take_over(side, &local, args).await;
    }
    side.wait_for("all members to register", |side| {
        let has = |name: &String| side.status.members.iter().any(|member| member.name == *name);
        !side.status.system_id.is_empty() || local.bootstrap_members.iter().all(has)
    })
    .await?;
    let mut setup = Setup::discover(&context, &side, &local, args).await?;
    let servers = Servers::connect(&local, &side, &setup.config.addresses).await?;
    if side.status.source.is_none() {
        servers.require_all()?;
    }
    setup.preview.warnings.extend(servers.errors.iter().cloned());
    let (mut spec, revision) = side.spec().await?;
    let mut inventory = None;
    if let Some(primary) = servers.primary() {
        setup.import(&side, &local, &servers, primary, &mut spec).await?;
        let found = inventory.insert(primary.session.inventory().await?);
        let Preview { problems, warnings, .. } = &mut setup.preview;
        problems.extend(checks::wildcard_standbys(&servers).await?);
        problems.extend(
            checks::local_host(&local, primary.state.major, found, &spec.parameters).await?,
        );
        warnings.extend(checks::losses(found, false));
        warnings.extend(checks::standby_slots(&servers).await?);
    } else if side.status.source.is_none() {
        return Err(Failure::refused("the source has no primary", "list all of its servers"));
    }
    if args.dry_run {
        output::value(context.format, &setup.preview, || setup.preview.text())?;
        return checks::refuse_any(&setup.preview.problems);
    }
    output::note(&setup.preview.text())?;
    checks::refuse_any(&setup.preview.problems)?;
    let addresses = setup.config.addresses.join(", ");
    args.consent.ask(&format!("Follow {addresses}, and add roles and pg_hba.conf rules there?"))?;

    let found = servers.reached.first().map(|server| server.state.system_id.to_string());
    let mut request = side.request(SourceAction::Configure);
    request.config = Some(setup.config.clone());
    if setup.config.uses_repository {
        request.take_over = side.status.members.iter().map(|member| member.name.clone()).collect();
    }
    request.system_id = found.unwrap_or(side.status.system_id.clone());
    side.await_ready(&request).await?;
    setup.admit(&side, &local, &servers).await?;
    side.update_spec(&spec, revision).await?;
    side.send(request).await?;
    side.refresh().await?;
    if let Some(inventory) = inventory.filter(|_| !args.no_wait) {
        side.timeout = copy_timeout;
        side.wait_for("the members to stream; see `hactl status`", |side| {
            !side.source().primary.is_empty() && side.own_members().all(|member| member.streaming)
        })
        .await?;
        checks::admit_readers(&local, &mut side, &inventory).await?;
    }
    print_result(context.format, &side, &format!("has the source {addresses}"))
}

impl Setup {
    /// Finds the source's servers. Without an option, it is the source that the cluster has.
    async fn discover(
        context: &CommandContext,
        side: &CutoverSide,
        local: &LocalMember,
        args: &FollowArgs,
    ) -> Result<Self, Failure> {
        let mut config = side.config();
        let kind = match (&args.from_patroni, &args.source_config, &args.from[..]) {
            (Some(_), ..) => SourceKind::Patroni,
            (_, Some(_), _) => SourceKind::Quorate,
            (.., [_, ..]) => SourceKind::Command,
            _ => SourceKind::of(&config).ok_or_else(|| {
                Failure::Usage("give --from-patroni, --from or --source-config".to_owned())
            })?,
        };
        config.manager.insert(KIND_KEY.to_owned(), kind.name().to_owned());
        if args.allow_unverified_login {
            config.manager.insert(UNVERIFIED_KEY.to_owned(), String::new());
        }
        REPLICATION_USER.clone_into(&mut config.user);
        config.uses_repository |= kind == SourceKind::Quorate && side.status.standby.is_some();
        let node = quorate_config::Config::load(&local.file).ok();
        let files = node.map(|node| ReplayFiles::in_dir(&node.member_state_dir(&local.config)));
        if !config.uses_repository && files.is_some_and(|f| matches!(f.read_plan(), Ok(Some(_)))) {
            let hint = "use --source-config, once `hactl status` shows that the members replicate";
            return Err(Failure::refused("the cluster follows a backup repository", hint));
        }
        if !config.uses_repository {
            SLOT_PREFIX.clone_into(&mut config.slot_prefix);
        }
        let (mut patroni, mut quorate, mut preview) = (None, None, Preview::default());
        match kind {
            SourceKind::Patroni => {
                let (url, file) = (args.from_patroni.as_deref(), args.patroni_config.as_deref());
                let found = patroni.insert(Patroni::open(url, &config, local, file).await?);
                found.describe(side, &mut config);
                preview.problems = found.problems(side, &config).await;
            }
            SourceKind::Quorate => {
                let found = quorate
                    .insert(quorate::open(context, side, args.source_config.as_deref()).await?);
                config.addresses =
                    found.own_members().map(|member| member.address.clone()).collect();
                config.user = quorate::role_of(side);
            }
            SourceKind::Command if args.from.is_empty() => {}
            SourceKind::Command => {
                let parsed = args.from.iter().map(|text| Ok(parse_address(text)?.to_string()));
                config.addresses = parsed.collect::<Result<_, Failure>>()?;
            }
        }
        config.addresses.sort();
        config.addresses.dedup();
        Ok(Self { config, patroni, quorate, preview })
    }

    /// Merges the source's configuration into `spec`.
    async fn import(
        &mut self,
        side: &CutoverSide,
        local: &LocalMember,
        servers: &Servers,
        primary: &Server,
        spec: &mut ClusterSpec,
    ) -> Result<(), Failure> {
        let (before, address) = (spec.clone(), &primary.session.address);
        if side.status.phase() == v1::ClusterPhase::Running {
            let message = format!("both {address} and cluster {} accept writes", side.name());
            return Err(Failure::refused(message, "stop one of them"));
        }
        if let Some(other) = &mut self.quorate {
            let (theirs, _) = other.spec().await?;
            if self.config.uses_repository {
                // The configuration keeps coming from the repositories.
                self.config.encryption_required = theirs.encryption_required;
                return Ok(());
            }
            spec.parameters.extend(theirs.parameters.clone());
            self.preview.warnings.extend(weakened_from_cluster(spec, &theirs));
            (spec.hba, spec.ident) = (theirs.hba, theirs.ident);
            spec.encryption_required |= theirs.encryption_required;
            quorate::admit(spec, side, other).await?;
            self.config.manager.remove(RULES_KEY);
        } else if primary.state.is_member {
            // Our passwords for the internal roles would lock its own members out.
            return Err(Failure::refused(format!("Quorate runs {address}"), "use --source-config"));
        } else {
            self.import_foreign(side, local, servers, primary, spec).await?;
        }
        if spec
            .parameters
            .get("archive_mode")
            .is_some_and(|mode| mode.eq_ignore_ascii_case("always"))
        {
            let text = "archive_mode is always, so members would write to the source's archive while \
                        they follow; set it to on";
            self.preview.problems.push(text.to_owned());
        }
        self.config.encryption_required = spec.encryption_required;
        self.preview.compare(&before, spec);
        Ok(())
    }

    async fn import_foreign(
        &mut self,
        side: &CutoverSide,
        local: &LocalMember,
        servers: &Servers,
        primary: &Server,
        spec: &mut ClusterSpec,
    ) -> Result<(), Failure> {
        let mut data = import::read_primary(side, local, primary, self.patroni.as_ref()).await?;
        let preview = &mut self.preview;
        preview.problems.append(&mut data.problems);
        preview.problems.extend(primary.session.unsafe_settings().await?);
        for server in servers.reached.iter().filter(|server| !server.state.is_primary) {
            let (standby, address) = (import::read(local, server).await?, &server.session.address);
            let difference = access_difference(&data, &standby);
            preview
                .problems
                .extend(difference.map(|text| format!("{address}: {text}; make the files equal")));
            let names = differing_parameters(&data, &standby).join(", ");
            if !names.is_empty() {
                preview.warnings.push(format!(
                    "{address} has other values of {names}, and all members get the primary's"
                ));
            }
            let successor = side.status.members.iter().find(|m| m.address == address.to_string());
            let delay_ms = successor.map(|m| m.tags.as_ref().map_or(0, |tags| tags.delay_ms));
            if standby.source.delays_replay && delay_ms == Some(0) {
                preview.problems.push(format!(
                    "{address} would lose its recovery_min_apply_delay; set delay_ms in its \
                     [[member]] section and restart hanode, or remove the parameter"
                ));
            }
            preview.problems.extend(standby.problems);
        }
        if let Some(patroni) = &self.patroni {
            preview.problems.extend(patroni.durability_problem(&side.status.members, spec));
            if data
                .parameters
                .get("shared_preload_libraries")
                .is_some_and(|all| all.contains("citus"))
            {
                let text = "unlike Patroni, Quorate does not update Citus's pg_dist_node";
                preview.warnings.push(text.to_owned());
            }
            if !patroni.has_dynamic_rules() && primary.session.is_patronis_file("hba_file").await? {
                let text = "pg_hba is in patroni.yml, so Patroni removes the members' rules when it \
                            restarts PostgreSQL; run this command again after that";
                preview.warnings.push(text.to_owned());
            }
        } else if primary.session.is_patronis_file("config_file").await? {
            let text = "Patroni runs the source, and would promote it again after a stop command; use \
                        --from-patroni";
            preview.problems.push(text.to_owned());
        }
        let shares_hosts =
            side.status.members.iter().any(|m| self.config.addresses.contains(&m.address));
        if self.patroni.as_ref().and_then(Patroni::write_quorum).is_some_and(|(_, min)| min > 0) {
            let text = "with synchronous_mode_strict, members acknowledge commits while a Patroni before \
                        5.0 has no standby; a manual failover in Patroni would then lose those commits";
            preview.warnings.push(text.to_owned());
        }
        if shares_hosts && data.source.write_quorum > 0 {
            let effect =
                if data.source.write_quorum_min > 0 { "BLOCK" } else { "are asynchronous" };
            preview
                .warnings
                .push(format!("the source's commits {effect} once its last standby is stopped"));
        }
        self.config
            .manager
            .insert(RULES_KEY.to_owned(), import::rules_checksum(&data.hba, &data.ident));
        let quorum =
            [data.source.write_quorum, data.source.write_quorum_min].map(|n| n.to_string());
        self.config.manager.extend(QUORUM_KEYS.map(str::to_owned).into_iter().zip(quorum));
        let checksum = import::checksum(&data);
        let last = self.config.manager.insert(CHECKSUM_KEY.to_owned(), checksum.clone());
        if last.is_none() {
            let text = "on the members, Quorate's rules for its own roles and for local logins of \
                        postgres precede the imported ones";
            preview.warnings.extend([text, SETUP_NOTICE].map(str::to_owned));
        }
        match last == Some(checksum) {
            true => {
                spec.parameters.extend(import::missing_protections(spec, &data));
                preview.problems.extend(weakened_settings(spec, &data));
            }
            false => preview.merge(spec, &data, last.is_none()),
        }
        Ok(())
    }

    /// Creates the roles and access rules on the source.
    async fn admit(
        &mut self,
        side: &CutoverSide,
        local: &LocalMember,
        servers: &Servers,
    ) -> Result<(), Failure> {
        if let Some(Server { session, .. }) = servers.primary() {
            match &mut self.quorate {
                Some(other) => quorate::prepare(other, session, side).await?,
                None => session.create_internal_roles(&local.credentials).await?,
            }
            let verifier = local.credentials.replication.password().verifier();
            session.create_follower_role(&self.config.user, &verifier).await?;
        }
        if self.quorate.is_none() {
            let rules = servers.admit(side, &self.config).await?;
            if let Some(patroni) = &mut self.patroni {
                patroni.admit(side, SLOT_PREFIX, &rules).await?;
            }
        }
        Ok(())
    }
}

/// Hands the data directories of stopped standbys to the members on their hosts.
async fn take_over(
    mut side: CutoverSide,
    local: &LocalMember,
    args: &FollowArgs,
) -> Result<(), Failure> {
    let (source, config) = (side.source(), side.config());
    let has_primary = match side.stage() {
        SourceStage::Following => source.servers.iter().any(|server| server.is_primary),
        SourceStage::Promoted => true,
        _ => false,
    };
    if !has_primary {
        let hint = "follow a running source, or finish the cutover, first";
        return Err(Failure::refused("there is no primary for the members to follow", hint));
    }
    let new: Vec<_> =
        args.take_over.iter().filter(|name| !source.taken_over.contains(name)).collect();
    for name in &new {
        let member = side.status.members.iter().find(|member| member.name == **name);
        let member = member.ok_or_else(|| Failure::Usage(format!("there is no member {name}")))?;
        if side.stage() == SourceStage::Following && member.address == source.primary {
            let hint = "take it over after `hactl cluster promote`";
            return Err(Failure::refused(format!("{name} has the source's primary"), hint));
        }
        if let Some(url) = patroni::stored_url(&config, &member.address) {
            let (host, port) = (url.host_str(), url.port_or_known_default());
            let api = format!("{}:{}", host.unwrap_or_default(), port.unwrap_or_default());
            require_stopped("Patroni", &api).await?;
        }
        require_stopped("PostgreSQL", &member.address).await?;
    }
    let names = args.take_over.join(", ");
    if args.dry_run {
        return print_result(side.format, &side, &format!("would take over the data of {names}"));
    }
    if !new.is_empty() {
        args.consent
            .ask(&format!("Take over the data of {names}? Nothing else may start it again."))?;
        let mut request = side.request(SourceAction::Configure);
        (request.config, request.take_over) = (Some(config), args.take_over.clone());
        request.system_id.clone_from(&side.status.system_id);
        side.send(request).await?;
    }
    side.wait_for(&format!("{names} to stream"), |side| {
        let mut taken = side.status.members.iter().filter(|m| args.take_over.contains(&m.name));
        args.no_wait || taken.all(|member| member.streaming || member.name == side.status.primary)
    })
    .await?;
    let members = &side.status.members;
    for taken in members.iter().filter(|m| m.streaming && args.take_over.contains(&m.name)) {
        // Patroni keeps a slot for each member on its standbys too. Nothing advances them now.
        let session = local.connect(&taken.address).await?.session;
        for slot in members.iter().map(|member| member.name.replace('-', "_")) {
            session.drop_unused_slot(&slot).await?;
            session.drop_unused_slot(&format!("{SLOT_PREFIX}{slot}")).await?;
        }
    }
    if let Some(primary) = side.primary() {
        let streaming = members.iter().filter(|m| m.streaming && args.take_over.contains(&m.name));
        let addresses: Vec<_> = streaming.map(|member| member.address.clone()).collect();
        let primary = local.connect(&primary.address).await?.session;
        checks::refuse_any(&checks::trust_files(local, &primary, &addresses).await?)?;
    }
    if side.stage() == SourceStage::Following {
        let inventory = local.connect(&side.source().primary).await?.session.inventory().await?;
        checks::admit_readers(local, &mut side, &inventory).await?;
    }
    print_result(side.format, &side, &format!("has taken over the data of {names}"))
}

/// Only a refused connection proves that nothing listens.
async fn require_stopped(program: &str, address: &str) -> Result<(), Failure> {
    let state = match tokio::time::timeout(crate::READ_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Ok(()),
        Ok(Ok(_)) => "still runs",
        _ => "may still run, and is unreachable",
    };
    Err(Failure::refused(format!("{program} {state} at {address}"), "stop and disable it first"))
}
