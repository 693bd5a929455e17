package lifecycle

import "muster.internal/api"

// defineBootLifecycles returns the lifecycles of one NIC's boot record: state, mode, binding,
// address, image and probe.
func defineBootLifecycles() []*lifecycle {
	const (
		unseen         = Unseen
		discovered     = api.Discovered
		enrolling      = api.Enrolling
		enrolled       = api.Enrolled
		decommissioned = api.BootDecommissioned
	)
	type R = row[api.BootState]
	// removalRows returns the transitions for an event that removes a machine. They decommission
	// every boot record that is not bound to another machine, and for which the given facts hold.
	removalRows := func(e api.Event, when ...*Fact) []R {
		return []R{
			{On: e, From: in(discovered, enrolling, enrolled), When: append(all(not(boundElsewhere)), when...), To: decommissioned},
			{On: e, From: in(enrolling, enrolled), When: all(boundElsewhere), Stay: true, Doc: "another machine's record"},
			{On: e, From: in(unseen, decommissioned), Stay: true},
		}
	}
	rows := []R{
		{On: Sight, From: in(unseen), To: discovered},
		{On: Sight, From: in(discovered, enrolling, enrolled, decommissioned), Stay: true, Doc: "updates last_seen"},
		{On: Admit, From: in(discovered), Needs: all(autoEnroll, onAllowlist, onNetwork, addressable), To: enrolling},
		{On: Admit, From: in(enrolling), Already: true},
		{On: SetRecord, From: in(unseen), To: discovered},
		{On: SetRecord, From: in(discovered, enrolling, enrolled, decommissioned), Stay: true},
		{On: Enroll, From: in(unseen, discovered), Needs: all(onNetwork, addressable), To: enrolling},
		{On: Enroll, From: in(enrolling), Already: true},
		{On: Decommission, From: in(unseen, discovered, enrolling, enrolled), To: decommissioned},
		{On: Decommission, From: in(decommissioned), Already: true},
		{On: Reactivate, From: in(decommissioned), Needs: all(untombstoned), To: discovered},
		{On: Reactivate, From: in(unseen, discovered), Already: true},
		{On: ExpireRecord, From: in(discovered, enrolling), Needs: all(overdue, unwanted, isPristine), To: unseen,
			Doc: "recreated when the NIC is seen again"},
		{On: RescueOn, From: in(unseen), To: discovered},
		{On: RescueOn, From: in(discovered, enrolling, enrolled, decommissioned), Stay: true},
		{On: Pin, From: in(unseen), To: discovered},
		{On: Pin, From: in(discovered, enrolling, enrolled, decommissioned), Stay: true},
		{On: SetupComplete, From: in(enrolling), When: all(enrolls), To: enrolled},
		{On: SetupComplete, From: in(enrolling), When: all(not(enrolls)), Stay: true},
		{On: SetupComplete, From: in(unseen, discovered, enrolled, decommissioned), Stay: true},
		{On: Refresh, From: in(enrolling), When: all(enrolls), To: enrolled},
		{On: Refresh, From: in(enrolling), When: all(not(enrolls)), Stay: true},
		{On: Refresh, From: in(unseen, discovered, enrolled, decommissioned), Stay: true},
		{On: JoinNIC, From: in(discovered, enrolling), When: all(joins), To: enrolled},
		{On: JoinNIC, From: in(discovered, enrolling), When: all(not(joins)), Stay: true,
			Doc: "enrolled later, when setup completes or by an operator"},
		{On: JoinNIC, From: in(enrolled, decommissioned), Stay: true},
		{On: FactoryReset, From: in(enrolled), When: all(resets), To: enrolling},
		{On: FactoryReset, From: in(enrolled), When: all(not(resets)), Stay: true},
		{On: FactoryReset, From: in(unseen, discovered, enrolling, decommissioned), Stay: true},
	}
	for _, e := range []api.Event{Delete, Expunge, Supersede} {
		rows = append(rows, removalRows(e)...)
	}
	rows = append(rows, removalRows(DecommissionNode, not(outlivesNode))...)
	rows = append(rows, R{On: DecommissionNode, From: in(enrolled), When: all(outlivesNode), Stay: true, Doc: "still boots its assigned image"})
	return []*lifecycle{
		define("boot record", "determines what an admin NIC is served when it boots from the network", perRecord,
			func(s *State, m int) *api.BootState { return &s.Boots[m].State },
			[]stateDef[api.BootState]{
				{State: unseen, Doc: "never seen; displayed as discovered"},
				{State: discovered, Doc: "seen, but not served", End: &stateExit[api.BootState]{
					After: UnapprovedDeadline, Raises: ExpireRecord, LeadsTo: unseen, OperatorExit: Enroll, Unless: isCustomized}},
				{State: enrolling, Doc: "served the boot policy's enrollment image", End: &stateExit[api.BootState]{
					After: UnannouncedDeadline, Raises: ExpireRecord, LeadsTo: unseen, OperatorExit: Decommission, Unless: isCustomized}},
				{State: enrolled, Doc: "served its own assigned image"},
				{State: decommissioned, Doc: "not served until an operator reactivates it"},
			}, rows),
		defineMode(), defineBinding(), defineAddress(), defineAssignedImage(), defineProbe(),
	}
}

// Enable takes the boot record r to a state in which its NIC is served, and returns the updated
// record. It calls the given function to apply each event that is needed: Reactivate, Enroll or both.
func Enable(r api.BootRecord, apply func(api.Event) (api.BootRecord, error)) (_ api.BootRecord, err error) {
	if r.State == api.BootDecommissioned {
		if r, err = apply(Reactivate); err != nil {
			return r, err
		}
	}
	if r.State == api.Enrolled {
		return r, nil // it was enrolled already, or belongs to a node and was enrolled by the reactivation
	}
	return apply(Enroll)
}

func defineMode() *lifecycle {
	type R = row[api.BootMode]
	return define("mode", "overrides the boot record's state, so rescue works in every state", perRecord,
		func(s *State, m int) *api.BootMode { return &s.Boots[m].Mode },
		[]stateDef[api.BootMode]{
			{State: api.NormalMode, Doc: "served according to its state"},
			{State: api.RescueMode, Doc: "served the rescue image in any state", End: &stateExit[api.BootMode]{
				After: api.DefaultRescueDuration, Raises: ExpireRescue, LeadsTo: api.NormalMode, OperatorExit: RescueOff}},
		},
		[]R{
			{On: RescueOn, From: in(api.NormalMode), To: api.RescueMode},
			{On: RescueOn, From: in(api.RescueMode), Stay: true, Doc: "restarts the rescue timer"},
			{On: RescueOff, From: in(api.RescueMode), To: api.NormalMode},
			{On: RescueOff, From: in(api.NormalMode), Already: true},
			{On: ExpireRescue, From: in(api.RescueMode), Needs: all(overdue), To: api.NormalMode},
		})
}

func defineBinding() *lifecycle {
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

func defineAddress() *lifecycle {
	type R = row[Address]
	return define("address", "the address reserved for a NIC", perRecord,
		func(s *State, m int) *Address { return &s.Boots[m].Address },
		[]stateDef[Address]{
			{State: NoAddress, Doc: "no address, so the NIC cannot be served"},
			{State: AddressReserved, Doc: "reserved; kept when the record is decommissioned and reactivated"},
		},
		[]R{
			{On: Admit, From: in(NoAddress, AddressReserved), To: AddressReserved,
				Doc: "keeps an existing address, or takes the lowest free one on its network"},
			{On: Enroll, From: in(NoAddress, AddressReserved), To: AddressReserved},
			{On: StartProbe, From: in(NoAddress, AddressReserved), To: AddressReserved},
			{On: Dismiss, From: in(AddressReserved), To: NoAddress},
			{On: ExpireProbe, From: in(AddressReserved), To: NoAddress},
			{On: ExpireRecord, From: in(NoAddress, AddressReserved), To: NoAddress},
		})
}

func defineAssignedImage() *lifecycle {
	type R = row[Image]
	anyState := in(NoImage, Assigned)
	var rows []R
	for _, e := range []api.Event{SetupComplete, Refresh} {
		rows = append(rows,
			R{On: e, From: anyState, When: all(enrolls), To: Assigned, Doc: "the image pinned at approval"},
			R{On: e, From: anyState, When: all(not(enrolls)), Stay: true})
	}
	rows = append(rows,
		R{On: JoinNIC, From: anyState, When: all(joins), To: Assigned, Doc: "the same image as the machine's other NICs"},
		R{On: JoinNIC, From: anyState, When: all(not(joins)), Stay: true},
		R{On: FactoryReset, From: in(Assigned), When: all(resets), To: NoImage},
		R{On: FactoryReset, From: anyState, When: all(not(resets)), Stay: true},
		R{On: Reactivate, From: anyState, To: NoImage},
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

func defineProbe() *lifecycle {
	type R = row[Probe]
	anyState := in(ProbeOff, ProbeOn)
	rows := []R{
		{On: StartProbe, From: in(ProbeOff), Needs: all(isDiscovered, autoEnroll, tagWanted, onNetwork, addressable), To: ProbeOn},
		{On: StartProbe, From: in(ProbeOn), Already: true},
		{On: Dismiss, From: in(ProbeOn), Needs: all(not(onAllowlist)), To: ProbeOff},
		{On: Dismiss, From: in(ProbeOff), Already: true},
		{On: ExpireProbe, From: in(ProbeOn), Needs: all(overdue), To: ProbeOff},
		{On: JoinNIC, From: anyState, When: all(joins), To: ProbeOff},
		{On: JoinNIC, From: anyState, When: all(not(joins)), Stay: true},
	}
	for _, e := range []api.Event{Admit, Enroll, Decommission, Delete, Expunge, DecommissionNode, Supersede} {
		rows = append(rows, R{On: e, From: anyState, To: ProbeOff})
	}
	return define("probe", "lets a NIC boot just far enough to report its service tag", perRecord,
		func(s *State, m int) *Probe { return &s.Boots[m].Probe },
		[]stateDef[Probe]{
			{State: ProbeOff, Doc: "no"},
			{State: ProbeOn, Doc: "an address is reserved, and only the first-stage script is served",
				End: &stateExit[Probe]{
					After: ProbeDeadline, Raises: ExpireProbe, LeadsTo: ProbeOff, OperatorExit: Enroll}},
		}, rows)
}
