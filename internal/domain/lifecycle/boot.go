package lifecycle

import "muster.internal/api"

// bootRows returns the lifecycles of one NIC's boot record: state, mode, binding,
// address, image and probe.
func bootRows() []*lifecycle {
	const (
		unseen = Unseen
		disc   = api.Discovered
		enring = api.Enrolling
		enred  = api.Enrolled
		decom  = api.BootDecommissioned
	)
	type R = row[api.BootState]
	// gone returns the transitions for an event that removes a machine. They
	// decommission every boot record not bound to another machine.
	gone := func(e api.Event, when ...*Fact) []R {
		return []R{
			{On: e, From: in(disc, enring, enred), When: append(all(not(foreign)), when...), To: decom},
			{On: e, From: in(enring, enred), When: all(foreign), Stay: true, Doc: "another machine's record"},
			{On: e, From: in(unseen, decom), Stay: true},
		}
	}
	rows := []R{
		{On: Sight, From: in(unseen), To: disc},
		{On: Sight, From: in(disc, enring, enred, decom), Stay: true, Doc: "updates last_seen"},
		{On: Admit, From: in(disc), Needs: all(autoEnroll, onAllowlist, onNetwork, addressable), To: enring},
		{On: Admit, From: in(enring), Already: true},
		{On: SetRecord, From: in(unseen), To: disc},
		{On: SetRecord, From: in(disc, enring, enred, decom), Stay: true},
		{On: Enroll, From: in(unseen, disc), Needs: all(onNetwork, addressable), To: enring},
		{On: Enroll, From: in(enring), Already: true},
		{On: Decommission, From: in(unseen, disc, enring, enred), To: decom},
		{On: Decommission, From: in(decom), Already: true},
		{On: Reactivate, From: in(decom), Needs: all(untombstoned), To: disc},
		{On: Reactivate, From: in(unseen, disc), Already: true},
		{On: ExpireRecord, From: in(disc, enring), Needs: all(overdue, unwanted, plain), To: unseen, Doc: "recreated when the NIC is seen again"},
		{On: RescueOn, From: in(unseen), To: disc},
		{On: RescueOn, From: in(disc, enring, enred, decom), Stay: true},
		{On: Pin, From: in(unseen), To: disc},
		{On: Pin, From: in(disc, enring, enred, decom), Stay: true},
		{On: SetupComplete, From: in(enring), When: all(enrolls), To: enred},
		{On: SetupComplete, From: in(enring), When: all(not(enrolls)), Stay: true},
		{On: SetupComplete, From: in(unseen, disc, enred, decom), Stay: true},
		{On: Refresh, From: in(enring), When: all(enrolls), To: enred},
		{On: Refresh, From: in(enring), When: all(not(enrolls)), Stay: true},
		{On: Refresh, From: in(unseen, disc, enred, decom), Stay: true},
		{On: JoinNIC, From: in(disc, enring), When: all(joins), To: enred},
		{On: JoinNIC, From: in(disc, enring), When: all(not(joins)), Stay: true, Doc: "enrolled later, when setup completes or by an operator"},
		{On: JoinNIC, From: in(enred, decom), Stay: true},
		{On: FactoryReset, From: in(enred), When: all(resets), To: enring},
		{On: FactoryReset, From: in(enred), When: all(not(resets)), Stay: true},
		{On: FactoryReset, From: in(unseen, disc, enring, decom), Stay: true},
	}
	for _, e := range []api.Event{Delete, Expunge, Supersede} {
		rows = append(rows, gone(e)...)
	}
	rows = append(rows, gone(DecommissionNode, not(spared))...)
	rows = append(rows, R{On: DecommissionNode, From: in(enred), When: all(spared), Stay: true, Doc: "still boots its assigned image"})
	return []*lifecycle{
		define("boot record", "determines what an admin NIC is served when it boots from the network", perRecord,
			func(s *State, m int) *api.BootState { return &s.Boots[m].State },
			[]stateDef[api.BootState]{
				{State: unseen, Doc: "never seen; displayed as discovered"},
				{State: disc, Doc: "seen, but not served", End: &stateExit[api.BootState]{
					After: UnapprovedDeadline, Raises: ExpireRecord, Leads: unseen, Out: Enroll, Unless: settled}},
				{State: enring, Doc: "served the boot policy's enrollment image", End: &stateExit[api.BootState]{
					After: UnannouncedDeadline, Raises: ExpireRecord, Leads: unseen, Out: Decommission, Unless: settled}},
				{State: enred, Doc: "served its own assigned image"},
				{State: decom, Doc: "not served until an operator reactivates it"},
			}, rows),
		modeRows(), bindingRows(), addressRows(), assignedRows(), probeRows(),
	}
}

// Enable applies the events that lead from the state of r to one in which it is served, and returns
// the result. Reactivation alone does that for the record of a node.
func Enable(r api.BootRecord, apply func(api.Event) (api.BootRecord, error)) (_ api.BootRecord, err error) {
	if r.State == api.BootDecommissioned {
		if r, err = apply(Reactivate); err != nil {
			return r, err
		}
	}
	if r.State == api.Enrolled {
		return r, nil
	}
	return apply(Enroll)
}

func modeRows() *lifecycle {
	type R = row[api.BootMode]
	return define("mode", "overrides the boot record's state, so rescue works in every state", perRecord,
		func(s *State, m int) *api.BootMode { return &s.Boots[m].Mode },
		[]stateDef[api.BootMode]{
			{State: api.NormalMode, Doc: "served according to its state"},
			{State: api.RescueMode, Doc: "served the rescue image in any state", End: &stateExit[api.BootMode]{
				After: api.DefaultRescueDuration, Raises: ExpireRescue, Leads: api.NormalMode, Out: RescueOff}},
		},
		[]R{
			{On: RescueOn, From: in(api.NormalMode), To: api.RescueMode},
			{On: RescueOn, From: in(api.RescueMode), Stay: true, Doc: "restarts the rescue timer"},
			{On: RescueOff, From: in(api.RescueMode), To: api.NormalMode},
			{On: RescueOff, From: in(api.NormalMode), Already: true},
			{On: ExpireRescue, From: in(api.RescueMode), Needs: all(overdue), To: api.NormalMode},
		})
}

func bindingRows() *lifecycle {
	type R = row[Binding]
	var rows []R
	for _, e := range []api.Event{SetupComplete, Refresh} {
		rows = append(rows,
			R{On: e, From: in(Unbound, BoundHere), When: all(enrolls), To: BoundHere},
			R{On: e, From: in(Unbound, BoundHere, BoundOther), When: all(not(enrolls)), Stay: true})
	}
	rows = append(rows,
		R{On: JoinNIC, From: in(Unbound), When: all(joins), To: BoundHere},
		R{On: JoinNIC, From: in(Unbound, BoundHere, BoundOther), When: all(not(joins)), Stay: true},
		R{On: Reactivate, From: in(Unbound, BoundHere, BoundOther), To: Unbound})
	return define("binding", "the machine that a boot record belongs to", perRecord,
		func(s *State, m int) *Binding { return &s.Boots[m].Bound },
		[]stateDef[Binding]{
			{State: Unbound, Doc: "not bound yet"},
			{State: BoundHere, Doc: "bound to this machine"},
			{State: BoundOther, Doc: "bound to another machine; events on this machine do not affect it"},
		}, rows)
}

func addressRows() *lifecycle {
	type R = row[Address]
	return define("address", "the address reserved for a NIC", perRecord,
		func(s *State, m int) *Address { return &s.Boots[m].Address },
		[]stateDef[Address]{
			{State: NoAddress, Doc: "no address, so the NIC cannot be served"},
			{State: AddressReserved, Doc: "reserved; kept when the record is decommissioned and reactivated"},
		},
		[]R{
			{On: Admit, From: in(NoAddress, AddressReserved), To: AddressReserved, Doc: "keeps an existing address, or takes the lowest free one on its network"},
			{On: Enroll, From: in(NoAddress, AddressReserved), To: AddressReserved},
			{On: StartProbe, From: in(NoAddress, AddressReserved), To: AddressReserved},
			{On: Dismiss, From: in(AddressReserved), To: NoAddress},
			{On: ExpireProbe, From: in(AddressReserved), To: NoAddress},
			{On: ExpireRecord, From: in(NoAddress, AddressReserved), To: NoAddress},
		})
}

func assignedRows() *lifecycle {
	type R = row[Image]
	both := in(NoImage, Assigned)
	var rows []R
	for _, e := range []api.Event{SetupComplete, Refresh} {
		rows = append(rows,
			R{On: e, From: both, When: all(enrolls), To: Assigned, Doc: "the image pinned at approval"},
			R{On: e, From: both, When: all(not(enrolls)), Stay: true})
	}
	rows = append(rows,
		R{On: JoinNIC, From: both, When: all(joins), To: Assigned, Doc: "the same image as the machine's other NICs"},
		R{On: JoinNIC, From: both, When: all(not(joins)), Stay: true},
		R{On: FactoryReset, From: in(Assigned), When: all(resets), To: NoImage},
		R{On: FactoryReset, From: both, When: all(not(resets)), Stay: true},
		R{On: Reactivate, From: both, To: NoImage},
		R{On: Pin, From: in(NoImage), To: Assigned},
		R{On: Pin, From: in(Assigned), Stay: true, Doc: "replaces the image"},
		R{On: Unpin, From: in(Assigned), Needs: all(imageUnneeded), To: NoImage},
		R{On: Unpin, From: in(NoImage), Already: true})
	return define("assigned image", "a boot record's own image", perRecord,
		func(s *State, m int) *Image { return &s.Boots[m].Assigned },
		[]stateDef[Image]{
			{State: NoImage, Doc: "none"},
			{State: Assigned, Doc: "served once the record is enrolled"},
		}, rows)
}

func probeRows() *lifecycle {
	type R = row[Probe]
	both := in(ProbeOff, ProbeOn)
	rows := []R{
		{On: StartProbe, From: in(ProbeOff), Needs: all(isDiscovered, autoEnroll, tagWanted, onNetwork, addressable), To: ProbeOn},
		{On: StartProbe, From: in(ProbeOn), Already: true},
		{On: Dismiss, From: in(ProbeOn), Needs: all(not(onAllowlist)), To: ProbeOff},
		{On: Dismiss, From: in(ProbeOff), Already: true},
		{On: ExpireProbe, From: in(ProbeOn), Needs: all(overdue), To: ProbeOff},
		{On: JoinNIC, From: both, When: all(joins), To: ProbeOff},
		{On: JoinNIC, From: both, When: all(not(joins)), Stay: true},
	}
	for _, e := range []api.Event{Admit, Enroll, Decommission, Delete, Expunge, DecommissionNode, Supersede} {
		rows = append(rows, R{On: e, From: both, To: ProbeOff})
	}
	return define("probe", "lets a NIC boot just far enough to report its service tag", perRecord,
		func(s *State, m int) *Probe { return &s.Boots[m].Probe },
		[]stateDef[Probe]{
			{State: ProbeOff, Doc: "no"},
			{State: ProbeOn, Doc: "an address is reserved, and only the first-stage script is served", End: &stateExit[Probe]{
				After: ProbeDeadline, Raises: ExpireProbe, Leads: ProbeOff, Out: Enroll}},
		}, rows)
}
