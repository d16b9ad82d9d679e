//! Lifecycle of machines and scopes: creation, pause, suspend, kill and crash.

use super::clock::{Clocks, Nanos};
use super::core::Core;
use super::rng::RngStream;
use super::task::TaskId;
use super::{MachineId, ScopeId};

/// State of a machine.
pub(crate) struct Machine {
    pub(super) name: String,
    pub(super) clocks: Clocks,
    /// Random number stream for the machine's processes.
    pub(super) rng: RngStream,
    /// Random number stream for timer slack.
    pub(super) lateness: RngStream,
    suspended: bool,
    /// True while the machine's scopes are being killed by a crash.
    crashing: bool,
}

/// State of a scope.
pub(crate) struct Scope {
    name: String,
    pub(super) machine: MachineId,
    pub(super) alive: bool,
    paused: bool,
    /// True if paused or on a suspended machine. Tasks that become runnable are parked.
    pub(super) held: bool,
    pub(super) parked: Vec<TaskId>,
    exit_hooks: Vec<Box<dyn FnOnce()>>,
}

impl Core {
    pub(super) fn add_machine(&self, name: &str, uptime: u64) -> MachineId {
        let mut machines = self.machines.borrow_mut();
        let taken = machines.iter().any(|machine| machine.name == name);
        assert!(
            !taken,
            "duplicate machine name {name}: both machines would use the same random stream"
        );
        let id = MachineId(u32::try_from(machines.len()).unwrap_or(u32::MAX));
        machines.push(Machine {
            name: name.to_owned(),
            clocks: Clocks::new(self.now.get(), uptime),
            rng: RngStream::new(self.seed, name),
            lateness: RngStream::new(self.seed, &format!("{name}/lateness")),
            suspended: false,
            crashing: false,
        });
        self.timers.borrow_mut().add_machine();
        id
    }

    pub(super) fn add_scope(&self, machine: MachineId, name: &str) -> ScopeId {
        let held = self.machines.borrow()[machine.index()].suspended;
        let mut scopes = self.scopes.borrow_mut();
        scopes.push(Scope {
            name: name.to_owned(),
            machine,
            alive: true,
            paused: false,
            held,
            parked: Vec::new(),
            exit_hooks: Vec::new(),
        });
        ScopeId(u32::try_from(scopes.len() - 1).unwrap_or(u32::MAX))
    }

    /// Returns the names of a scope's machine and of the scope.
    pub(super) fn describe(&self, scope: ScopeId) -> String {
        let scopes = self.scopes.borrow();
        let scope = &scopes[scope.index()];
        format!("{}/{}", self.machines.borrow()[scope.machine.index()].name, scope.name)
    }

    pub(super) fn machine_of(&self, scope: ScopeId) -> MachineId {
        self.scopes.borrow()[scope.index()].machine
    }

    pub(super) fn current_machine(&self) -> MachineId {
        self.machine_of(self.scope.get())
    }

    pub(super) fn boot(&self, machine: MachineId) -> u64 {
        self.machines.borrow()[machine.index()].clocks.boot(self.now.get())
    }

    /// Registers `exit` to run after the scope is killed, or immediately if it is dead.
    pub(super) fn on_exit(&self, scope: ScopeId, exit: Box<dyn FnOnce()>) {
        let mut scopes = self.scopes.borrow_mut();
        let owner = &mut scopes[scope.index()];
        if owner.alive {
            owner.exit_hooks.push(exit);
        } else {
            drop(scopes);
            self.run_cleanup(scope, exit);
        }
    }

    /// Drops all futures of a scope.
    pub(super) fn kill(&self, scope: ScopeId) {
        let exits = {
            let mut scopes = self.scopes.borrow_mut();
            let owner = &mut scopes[scope.index()];
            if !std::mem::replace(&mut owner.alive, false) {
                return;
            }
            owner.parked.clear();
            std::mem::take(&mut owner.exit_hooks)
        };
        // Remove all tasks before dropping any, so that no destructor can wake or find another
        // task.
        let futures: Vec<_> = {
            let mut tasks = self.tasks.borrow_mut();
            let ids = tasks.in_scope(scope);
            ids.into_iter().filter_map(|id| tasks.remove(id)).collect()
        };
        for future in futures {
            self.drop_future(scope, future, None);
        }
        for exit in exits {
            self.run_cleanup(scope, exit);
        }
    }

    /// Recomputes whether a scope is held, and requeues its parked tasks if it is not.
    fn update_held(&self, scope: ScopeId) {
        let parked = {
            let mut scopes = self.scopes.borrow_mut();
            let owner = &mut scopes[scope.index()];
            owner.held = owner.paused || self.machines.borrow()[owner.machine.index()].suspended;
            if owner.held {
                return;
            }
            std::mem::take(&mut owner.parked)
        };
        let mut tasks = self.tasks.borrow_mut();
        parked.into_iter().for_each(|id| tasks.requeue(id));
    }

    pub(super) fn set_paused(&self, scope: ScopeId, paused: bool) {
        self.scopes.borrow_mut()[scope.index()].paused = paused;
        self.update_held(scope);
    }

    /// Changes a machine's clocks and recomputes when its timers are due.
    pub(super) fn change_clocks(
        &self,
        machine: MachineId,
        change: impl FnOnce(&mut Clocks, Nanos),
    ) {
        assert_ne!(machine, MachineId::WORLD, "the world's reference clocks cannot be changed");
        let mut machines = self.machines.borrow_mut();
        let clocks = &mut machines[machine.index()].clocks;
        change(clocks, self.now.get());
        self.timers.borrow_mut().clocks_changed(machine, clocks);
    }

    fn scopes_of(&self, machine: MachineId) -> Vec<ScopeId> {
        let scopes = self.scopes.borrow();
        let here = scopes.iter().enumerate().filter(|(_, s)| s.alive && s.machine == machine);
        here.map(|(i, _)| ScopeId(i as u32)).collect()
    }

    pub(super) fn is_suspended(&self, machine: MachineId) -> bool {
        self.machines.borrow()[machine.index()].suspended
    }

    pub(super) fn is_crashing(&self, machine: MachineId) -> bool {
        self.machines.borrow()[machine.index()].crashing
    }

    pub(super) fn machine_name(&self, machine: MachineId) -> String {
        self.machines.borrow()[machine.index()].name.clone()
    }

    pub(super) fn set_suspended(&self, machine: MachineId, suspended: bool) {
        self.change_clocks(machine, |clocks, now| clocks.suspend(now, suspended));
        self.machines.borrow_mut()[machine.index()].suspended = suspended;
        for scope in self.scopes_of(machine) {
            self.update_held(scope);
        }
    }

    /// Kills all scopes of a machine and restarts its boot time.
    pub(super) fn crash(&self, machine: MachineId) {
        self.machines.borrow_mut()[machine.index()].crashing = true;
        for scope in self.scopes_of(machine) {
            self.kill(scope);
        }
        {
            let mut machines = self.machines.borrow_mut();
            let machine = &mut machines[machine.index()];
            (machine.crashing, machine.suspended) = (false, false);
        }
        self.change_clocks(machine, Clocks::reboot);
    }
}
