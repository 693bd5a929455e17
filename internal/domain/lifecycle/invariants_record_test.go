package lifecycle

import (
	"muster.internal/api"
)

// Invariants of boot record transitions.
var recordSteps = []stepInvariant{
	{"a record is enrolled only by a completed setup or an operator's join", func(s *step) bool {
		return s.anyBoot(func(old, next Boot) bool {
			return old.State != api.Enrolled && next.State == api.Enrolled &&
				!(s.is(SetupComplete, Refresh) && old.State == api.Enrolling && next.Bound == BoundHere || s.e == JoinNIC && s.info.By == Operator)
		})
	}},
	{"joining gives an unbound NIC with an address the machine's image", func(s *step) bool {
		if s.e != JoinNIC {
			return false
		}
		old, next := s.boot()
		want := old
		if s.old.Image == Assigned && s.old.Registration != api.SettingUp && among(old.State, api.Discovered, api.Enrolling) &&
			old.Address == AddressReserved && old.Bound == Unbound {
			want = Boot{api.Enrolled, old.Mode, BoundHere, AddressReserved, Assigned, ProbeOff}
		}
		return next != want || s.info.By != Operator
	}},
	{"a completed setup with a pinned image enrolls every enrolling record not bound elsewhere", func(s *step) bool {
		return s.leaves(api.SettingUp) && s.next.Registration == api.Approved && s.anyBoot(func(old, next Boot) bool {
			want := old
			if old.State == api.Enrolling && old.Bound != BoundOther && s.old.Image == Assigned {
				want = Boot{api.Enrolled, old.Mode, BoundHere, old.Address, Assigned, old.Probe}
			}
			return next != want
		})
	}},
	{"machine events never change another machine's record", func(s *step) bool {
		return s.info.Subject != BootRecords && s.anyBoot(func(old, next Boot) bool { return old.Bound == BoundOther && old != next })
	}},
	{"machine events never change a record's mode or address", func(s *step) bool {
		return s.info.Subject != BootRecords && s.anyBoot(func(old, next Boot) bool { return old.Mode != next.Mode || old.Address != next.Address })
	}},
	{"record and disk events change only their subject", func(s *step) bool {
		if s.m < 0 {
			return false
		}
		rest := s.next.clone()
		if s.info.Subject == BootRecords {
			rest.Boots[s.m] = s.old.Boots[s.m]
		} else {
			rest.Disks[s.m] = s.old.Disks[s.m]
		}
		return !rest.Equal(*s.old)
	}},
	{"a decommissioned record stays so until an operator reactivates it", func(s *step) bool {
		return s.anyBoot(func(old, next Boot) bool {
			return old.State == api.BootDecommissioned && !(s.e == Reactivate && s.info.By == Operator) &&
				(next.State != old.State || next.Probe != old.Probe)
		})
	}},
	{"reactivating leaves an unbound, discovered record with its address, and is refused under a tombstone", func(s *step) bool {
		if s.e != Reactivate || s.already() {
			return false
		}
		old, next := s.boot()
		want := Boot{State: api.Discovered, Mode: old.Mode, Address: old.Address}
		return next != want || s.old.Tombstone == Tombstoned || old.State != api.BootDecommissioned
	}},
	{"decommissioning a record stops it and keeps the rest", func(s *step) bool {
		if s.e != Decommission {
			return false
		}
		old, next := s.boot()
		old.State, old.Probe = api.BootDecommissioned, ProbeOff
		return next != old || s.info.By != Operator
	}},
	{"a NIC is admitted by policy: auto_enroll on, allowlist, network, address", func(s *step) bool {
		if s.e != Admit || s.already() {
			return false
		}
		old, next := s.boot()
		has := old.Address == AddressReserved
		old.State, old.Address, old.Probe = api.Enrolling, AddressReserved, ProbeOff
		return next != old || s.info.By != Control || !(s.f.AutoEnroll && s.f.OnAllowlist && (has || s.f.NetworkKnown && s.f.AddressFree)) ||
			s.old.Boots[s.m].State != api.Discovered
	}},
	{"an operator enrolls a NIC that has an address, or can get one", func(s *step) bool {
		if s.e != Enroll || s.already() {
			return false
		}
		old, next := s.boot()
		has := old.Address == AddressReserved
		from := old.State
		old.State, old.Address, old.Probe = api.Enrolling, AddressReserved, ProbeOff
		return next != old || s.info.By != Operator || !(has || s.f.NetworkKnown && s.f.AddressFree) || !among(from, Unseen, api.Discovered)
	}},
	{"a sighting only creates a record", func(s *step) bool {
		if s.e != Sight {
			return false
		}
		old, next := s.boot()
		if old.State == Unseen {
			old.State = api.Discovered
		}
		return next != old
	}},
	{"a probe needs a discovered NIC, auto_enroll, an unknown tag and an address", func(s *step) bool {
		if s.e != StartProbe || s.already() {
			return false
		}
		old, next := s.boot()
		has := old.Address == AddressReserved
		old.Probe, old.Address = ProbeOn, AddressReserved
		return next != old || !(s.f.AutoEnroll && s.f.TagWanted && (has || s.f.NetworkKnown && s.f.AddressFree)) || old.State != api.Discovered
	}},
	{"a probe that ends without admission releases the address", func(s *step) bool {
		if !s.is(Dismiss, ExpireProbe) || s.already() {
			return false
		}
		old, next := s.boot()
		was := old.Probe
		old.Probe, old.Address = ProbeOff, NoAddress
		return next != old || was != ProbeOn || s.e == Dismiss && s.f.OnAllowlist
	}},
	{"an address is released only when a probe ends or a record expires", func(s *step) bool {
		return s.anyBoot(func(old, next Boot) bool { return old.Address == AddressReserved && next.Address != AddressReserved }) && !s.is(Dismiss, ExpireProbe, ExpireRecord)
	}},
	{"rescue on and off change the mode, in every state, and nothing else", func(s *step) bool {
		if !s.is(RescueOn, RescueOff, ExpireRescue) {
			return false
		}
		old, next := s.boot()
		if s.e == RescueOn && old.State == Unseen {
			old.State = api.Discovered
		}
		want := api.NormalMode
		if s.e == RescueOn {
			want = api.RescueMode
		}
		return modeOf(next) != want || s.e == ExpireRescue && modeOf(old) != api.RescueMode || func() bool { old.Mode, next.Mode = "", ""; return old != next }()
	}},
	{"setting a record creates it if needed and changes only its image", func(s *step) bool {
		if !s.is(SetRecord, Pin, Unpin) {
			return false
		}
		old, next := s.boot()
		if old.State == Unseen && s.e != Unpin {
			old.State = api.Discovered
		}
		switch s.e {
		case Pin:
			old.Assigned = Assigned
		case Unpin:
			old.Assigned = NoImage
		}
		return next != old || s.info.By != Operator
	}},
}
