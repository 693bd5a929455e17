package lifecycle

import (
	"muster.internal/api"
)

// possible lists the transitions that must not be refused.
var possible = []stepInvariant{
	{"a machine can register unless it is active or tombstoned", func(s *step) bool {
		return s.e == Register && s.f.SameMachine && s.old.Tombstone == NoTombstone && among(s.old.Registration, NoRegistration, api.Pending, api.Disabled)
	}},
	{"a valid token enrolls a new, pending or disabled machine, or the node it names", func(s *step) bool {
		return s.e == Redeem && s.f.TokenValid && s.f.SameMachine && s.old.Tombstone == NoTombstone &&
			(among(s.old.Registration, NoRegistration, api.Pending, api.Disabled) || s.f.MayReplace && s.old.Registration == api.Approved)
	}},
	{"an open approval code can be approved", func(s *step) bool {
		return s.e == Approve && s.old.Code == CodeOpen && s.f.Code
	}},
	{"an announcement is accepted in every state", func(s *step) bool {
		return s.e == Announce && s.f.SameMachine && s.old.Tombstone == NoTombstone && (s.old.Registration != NoRegistration || s.f.Admitted)
	}},
	{"a machine awaiting setup can be surveyed", func(s *step) bool {
		return s.e == Survey && s.old.Registration == api.AwaitingSetup && s.f.Session
	}},
	{"a machine awaiting setup can be set up", func(s *step) bool {
		return s.e == ApproveSetup && s.old.Registration == api.AwaitingSetup && s.f.SessionAlive && s.f.Surveyed && s.f.Layout && s.f.PlanSeen && s.f.Confirmed
	}},
	{"an approved bundle can be taken", func(s *step) bool {
		return s.e == Take && s.old.Bundle == BundleReady && s.f.Attempt && s.f.Session
	}},
	{"a setup that asks is permitted to write, however often it asks", func(s *step) bool {
		return s.e == PermitWrite && s.f.Attempt && s.old.Bundle == BundleTaken && s.old.Permit != api.PermitUnasked
	}},
	{"a setup that may write is permitted to reboot, however often it asks", func(s *step) bool {
		return s.e == PermitReboot && s.f.Attempt && among(s.old.Permit, api.PermitWrite, api.PermitReboot)
	}},
	{"a proved setup is complete", func(s *step) bool {
		return s.e == SetupComplete && s.f.Attempt && s.f.Proof && (s.old.Bundle == BundleTaken || s.old.Registration == api.Approved)
	}},
	{"an installed machine's key completes its setup and later refreshes it", func(s *step) bool {
		return s.e == Refresh && s.old.Credential == Live && (s.f.Attempt || s.old.Registration == api.Approved)
	}},
	{"a failure can be reported, before and after the bundle was taken, and again", func(s *step) bool {
		return s.e == SetupFailed && s.f.Attempt && among(s.old.Registration, api.SettingUp, api.AwaitingSetup)
	}},
	{"an impostor voids a setup", func(s *step) bool {
		return s.e == Void && s.old.Registration == api.SettingUp && s.f.OtherSession && (s.old.Bundle == BundleReady || s.f.OtherKey)
	}},
	{"an approval is void if its bus session ends before the bundle is taken", func(s *step) bool {
		return s.e == Void && s.old.Registration == api.SettingUp && (s.f.SessionOver || s.f.OtherSession) && s.old.Bundle == BundleReady
	}},
	{"a setup can always be canceled", func(s *step) bool {
		return (s.e == CancelSetup || s.e == Expire && s.f.Overdue) && s.old.Registration == api.SettingUp
	}},
	{"a pending or approved machine can be disabled", func(s *step) bool {
		return s.e == Disable && among(s.old.Registration, api.Pending, api.Approved, api.Disabled)
	}},
	{"an inactive machine without placements, or an absent one, can be deleted", func(s *step) bool {
		return s.e == Delete && (s.old.Registration == NoRegistration || s.f.NothingPlaced && s.f.Unclaimed && among(s.old.Registration, api.Pending, api.AwaitingSetup, api.Disabled))
	}},
	{"an approved or disabled machine can be factory reset", func(s *step) bool {
		return s.e == FactoryReset && among(s.old.Registration, api.Approved, api.Disabled) && mayReset(s.f) && s.old.Tombstone == NoTombstone
	}},
	{"a tombstone can be lifted once the node is gone", func(s *step) bool { return s.e == Readmit && s.old.Tombstone == Tombstoned && gone(s.old) }},
	{"every NIC can be seen, set, rescued and decommissioned, whatever its state", func(s *step) bool {
		return s.is(Sight, SetRecord, RescueOn, RescueOff, Pin, Decommission)
	}},
	{"an image can be taken off a record that does not need it", func(s *step) bool {
		if s.e != Unpin {
			return false
		}
		old, _ := s.boot()
		return old.State != api.Enrolled
	}},
	{"a decommissioned NIC can be reactivated, unless its machine has a tombstone", func(s *step) bool {
		if s.e != Reactivate {
			return false
		}
		old, _ := s.boot()
		return among(old.State, Unseen, api.Discovered) || old.State == api.BootDecommissioned && s.old.Tombstone == NoTombstone
	}},
	{"a discovered NIC can be enrolled by policy and manually", func(s *step) bool {
		if !s.is(Admit, Enroll) {
			return false
		}
		old, _ := s.boot()
		return (old.State == api.Discovered || s.e == Enroll && old.State == Unseen) && (s.e == Enroll || s.f.AutoEnroll && s.f.OnAllowlist) &&
			(old.Address == AddressReserved || s.f.NetworkKnown && s.f.AddressFree)
	}},
	{"a discovered NIC can be probed, and dismissed", func(s *step) bool {
		if !s.is(StartProbe, Dismiss) {
			return false
		}
		old, _ := s.boot()
		if s.e == Dismiss {
			return old.Probe == ProbeOn && !s.f.OnAllowlist
		}
		return old.State == api.Discovered && s.f.AutoEnroll && s.f.TagWanted && (old.Address == AddressReserved || s.f.NetworkKnown && s.f.AddressFree)
	}},
	{"an active node accepts every policy change except leaving expunged", func(s *step) bool {
		return !gone(s.old) && (s.e == Expunge || s.is(NoProvision, Quiesce, GracefulRemove) && among(s.old.NodePolicy, api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce) ||
			s.e == Resume && s.old.NodePolicy != api.PolicyExpunged)
	}},
	{"a node's inventory can confirm it", func(s *step) bool {
		return s.e == Confirm && s.f.Inventory && s.old.NodeState == api.NodeInitializing && s.old.Credential == Live
	}},
	{"a node can reach the state that its policy asks for", func(s *step) bool {
		return s.e == Quiesced && !gone(s.old) && s.old.NodePolicy == api.PolicyQuiesce && s.f.NothingRuns && s.f.Unclaimed ||
			s.e == Resumed && s.old.NodeState == api.NodeQuiesced && among(s.old.NodePolicy, api.PolicyInService, api.PolicyNoProvision, api.PolicyGracefulRemove)
	}},
	{"an empty node marked for removal can be decommissioned", func(s *step) bool {
		return s.e == DecommissionNode && !gone(s.old) && s.f.NothingPlaced && s.f.Unclaimed && among(s.old.NodePolicy, api.PolicyExpunged, api.PolicyGracefulRemove)
	}},
	{"a disk can be adopted on a live node, removed, kept, expunged, decommissioned", func(s *step) bool {
		if s.info.Subject != Disks {
			return false
		}
		old, _ := s.disk()
		live := old.State == api.DiskInService
		switch s.e {
		case AdoptDisk:
			return stays(s.old) && !live || old.Policy == api.DiskPolicyInService
		case RemoveDisk:
			return live && (s.f.PoolSpares && old.Policy == api.DiskPolicyInService || old.Policy == api.DiskPolicyGracefulRemove)
		case KeepDisk:
			return live && old.Policy != api.DiskPolicyExpunged
		case ExpungeDisk:
			return live && (s.f.PoolSpares || old.Policy == api.DiskPolicyExpunged)
		case DecommissionDisk:
			return live && old.Policy != api.DiskPolicyInService && s.f.HostConfirmed
		}
		return false
	}},
}

// always lists the conditions that must be reachable from every state.
var always = []reachabilityInvariant{
	{"every machine can be approved", func(s *State) bool { return s.Registration == api.Approved && s.Credential == Live }, nil},
	{"every machine can be deleted", func(s *State) bool { return s.Registration == NoRegistration && s.Tombstone == NoTombstone }, nil},
	{"every node can be decommissioned", func(s *State) bool { return s.NodeState == api.NodeDecommissioned }, nil},
	{"every NIC can be enrolled for this machine", func(s *State) bool {
		return len(s.Boots) == 0 || s.Boots[0].State == api.Enrolled && s.Boots[0].Bound == BoundHere
	}, nil},
	{"every NIC can be out of service", func(s *State) bool {
		return len(s.Boots) == 0 || s.Boots[0].State == api.BootDecommissioned && modeOf(s.Boots[0]) == api.NormalMode
	}, nil},
	{"every disk can be in service", func(s *State) bool { return len(s.Disks) == 0 || s.Disks[0].State == api.DiskInService }, nil},
}
