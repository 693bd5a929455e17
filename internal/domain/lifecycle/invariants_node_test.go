package lifecycle

import (
	"muster.internal/api"
)

// Invariants of node and disk transitions.
var nodeSteps = []stepInvariant{
	{"approving a machine creates or reuses a node", func(s *step) bool {
		if !s.enters(api.Approved) || s.e == TakeOver {
			return false
		}
		if gone(s.old) {
			return s.next.NodePolicy != api.PolicyInService || s.next.NodeState != api.NodeInitializing
		}
		return s.next.NodePolicy != s.old.NodePolicy || s.next.NodeState != s.old.NodeState
	}},
	{"only approval creates a node", func(s *step) bool {
		return gone(s.old) && !gone(s.next) && !s.enters(api.Approved)
	}},
	{"a decommissioned node is unchanged until its machine rejoins", func(s *step) bool {
		return s.old.NodeState == api.NodeDecommissioned && !s.enters(api.Approved) &&
			(s.next.NodeState != s.old.NodeState || s.next.NodePolicy != s.old.NodePolicy)
	}},
	{"only an operator changes a node's policy", func(s *step) bool {
		return s.old.NodePolicy != s.next.NodePolicy && s.info.By != Operator && !(s.enters(api.Approved) && gone(s.old)) && s.e != Supersede
	}},
	{"only the control plane and cross-lifecycle transactions change a node's state", func(s *step) bool {
		return s.old.NodeState != s.next.NodeState && s.info.By != Control && !s.enters(api.Approved) && !s.is(FactoryReset, Delete, Supersede)
	}},
	{"expunged is one-way", func(s *step) bool {
		return s.old.NodePolicy == api.PolicyExpunged && s.next.NodePolicy != api.PolicyExpunged && !(gone(s.old) && s.enters(api.Approved))
	}},
	{"each policy verb sets its policy, and nothing else", func(s *step) bool {
		to, is := map[api.Event]api.NodePolicy{NoProvision: api.PolicyNoProvision, Quiesce: api.PolicyQuiesce,
			Resume: api.PolicyInService, GracefulRemove: api.PolicyGracefulRemove}[s.e]
		want := *s.old
		want.NodePolicy = to
		return is && !(s.info.By == Operator && s.next.Equal(want))
	}},
	{"an expunge immediately updates policy, tombstone, registration, image and disks", func(s *step) bool {
		return s.e == Expunge && !s.already() && !(s.info.By == Operator && s.next.NodePolicy == api.PolicyExpunged && s.next.Tombstone == Tombstoned &&
			s.next.Registration == api.Disabled && s.next.Image == NoImage && s.next.NodeState == s.old.NodeState &&
			!s.anyDisk(func(old, next Disk) bool {
				if old.State == api.DiskInService {
					old.Policy = api.DiskPolicyExpunged
				}
				return old != next
			}))
	}},
	{"a node is decommissioned only when marked for removal and empty", func(s *step) bool {
		return s.e == DecommissionNode && !s.already() && !(s.f.NothingPlaced && s.f.Unclaimed && among(s.old.NodePolicy, api.PolicyExpunged, api.PolicyGracefulRemove) &&
			s.next.NodeState == api.NodeDecommissioned && s.next.NodePolicy == s.old.NodePolicy && s.next.Registration == api.Disabled && s.next.Image == NoImage && s.next.Tombstone == s.old.Tombstone)
	}},
	{"a decommissioned node has no disk in service", func(s *step) bool {
		return s.is(DecommissionNode, FactoryReset, Delete) && !s.already() && s.anyDisk(func(old, next Disk) bool {
			if old.State == api.DiskInService {
				old.State, old.Policy = api.DiskDecommissioned, api.DiskPolicyExpunged
			}
			return old != next
		})
	}},
	{"confirming a node needs its inventory and an active key", func(s *step) bool {
		return s.e == Confirm && !s.already() && !(s.f.Inventory && s.old.Registration == api.Approved && s.old.NodeState == api.NodeInitializing && s.old.Credential == Live && s.next.NodeState == api.NodeInService)
	}},
	{"a node is quiesced only under policy quiesce with nothing running", func(s *step) bool {
		return s.e == Quiesced && !s.already() && !(s.f.NothingRuns && s.f.Unclaimed && s.old.NodePolicy == api.PolicyQuiesce && s.next.NodeState == api.NodeQuiesced)
	}},
	{"a quiesced node returns to service only when its policy allows", func(s *step) bool {
		return s.e == Resumed && !s.already() && !(among(s.old.NodePolicy, api.PolicyInService, api.PolicyNoProvision, api.PolicyGracefulRemove) && s.old.NodeState == api.NodeQuiesced && s.next.NodeState == api.NodeInService)
	}},
	{"the control plane's reports about a node change its state only", func(s *step) bool {
		want := *s.old
		want.NodeState = s.next.NodeState
		return s.is(Confirm, Quiesced, Resumed) && !s.next.Equal(want)
	}},

	{"the end of a setup adopts the disks of the plan, and no others", func(s *step) bool {
		return s.leaves(api.SettingUp) && s.next.Registration == api.Approved && s.anyDisk(func(old, next Disk) bool {
			if old.Planned {
				old.Policy, old.State = api.DiskPolicyInService, api.DiskInService
			}
			return old != next
		})
	}},
	{"a disk is adopted by a setup, or by an operator on a live node", func(s *step) bool {
		return s.anyDisk(func(old, next Disk) bool {
			return old.State != api.DiskInService && next.State == api.DiskInService
		}) &&
			!(s.leaves(api.SettingUp) || s.e == AdoptDisk && s.info.By == Operator && stays(s.old))
	}},
	{"each disk verb sets its policy or state", func(s *step) bool {
		if s.info.Subject != Disks || s.already() {
			return false
		}
		old, next := s.disk()
		want := old
		switch s.e {
		case AdoptDisk:
			want.Policy, want.State = api.DiskPolicyInService, api.DiskInService
		case RemoveDisk:
			want.Policy = api.DiskPolicyGracefulRemove
		case KeepDisk:
			want.Policy = api.DiskPolicyInService
		case ExpungeDisk:
			want.Policy = api.DiskPolicyExpunged
		case DecommissionDisk:
			want.State = api.DiskDecommissioned
		}
		return next != want || s.e != AdoptDisk && old.State != api.DiskInService || s.e == KeepDisk && old.Policy == api.DiskPolicyExpunged
	}},
	{"a disk that the pool needs cannot be removed", func(s *step) bool {
		return (s.e == RemoveDisk || s.e == ExpungeDisk) && !s.already() && !s.f.PoolSpares
	}},
	{"a disk is decommissioned only when marked for removal and confirmed by the agent", func(s *step) bool {
		if s.e != DecommissionDisk || s.already() {
			return false
		}
		old, _ := s.disk()
		return !s.f.HostConfirmed || old.Policy == api.DiskPolicyInService
	}},
}
