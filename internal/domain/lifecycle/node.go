package lifecycle

import "muster.internal/api"

// defineNodeLifecycles returns a node's lifecycles: its policy (operator intent) and its state
// (observed).
func defineNodeLifecycles() []*lifecycle {
	return []*lifecycle{defineNodePolicy(), defineNodeState()}
}

// approvalEvents lists the events that approve a registration. They reuse the machine's
// active node or create one.
var approvalEvents = []api.Event{Approve, Redeem, SetupComplete, Refresh}

// nodeEndingEvents lists the events that end the machine's node.
var nodeEndingEvents = []api.Event{FactoryReset, Delete}

func defineNodePolicy() *lifecycle {
	const (
		inService   = api.PolicyInService
		noProvision = api.PolicyNoProvision
		quiesce     = api.PolicyQuiesce
		remove      = api.PolicyGracefulRemove
		expunged    = api.PolicyExpunged
	)
	type R = row[api.NodePolicy]
	rows := []R{
		{On: NoProvision, From: in(inService, quiesce), To: noProvision},
		{On: NoProvision, From: in(noProvision), Already: true},
		{On: Quiesce, From: in(inService, noProvision), To: quiesce},
		{On: Quiesce, From: in(quiesce), Already: true},
		{On: GracefulRemove, From: in(inService, noProvision, quiesce), To: remove},
		{On: GracefulRemove, From: in(remove), Already: true},
		{On: Resume, From: in(noProvision, quiesce), To: inService},
		{On: Resume, From: in(remove), Needs: all(nodeLive), To: inService, Doc: "only while the removal is unfinished"},
		{On: Resume, From: in(inService), Already: true},
		{On: Expunge, From: in(inService, noProvision, quiesce), To: expunged},
		{On: Expunge, From: in(remove), Needs: all(nodeLive), To: expunged},
		{On: Expunge, From: in(expunged), Already: true},
	}
	for _, e := range approvalEvents {
		rows = append(rows, R{On: e, From: in(NoPolicy), To: inService, Doc: "a new node"})
		if e == SetupComplete { // a machine in setup has no active node
			rows = append(rows, R{On: e, From: in(remove, expunged), To: inService, Doc: "the machine rejoins as a new node"})
			continue
		}
		rows = append(rows,
			R{On: e, From: in(remove, expunged), When: all(nodeGone), To: inService,
				Doc: "the machine rejoins as a new node"},
			R{On: e, From: in(remove), When: all(nodeLive), Stay: true},
			R{On: e, From: in(inService, noProvision, quiesce), Stay: true, Doc: "the same node"})
	}
	// There is no row for an automatically approved Register of a machine with an active node, because
	// it cannot happen: such a machine can register only after it was disabled, and a machine that was
	// disabled is never approved automatically.
	rows = append(rows,
		R{On: Register, From: in(NoPolicy, remove, expunged), When: all(autoApproved), To: inService, Doc: "a new node"},
		R{On: Register, From: in(NoPolicy, inService, noProvision, quiesce, remove, expunged), When: all(not(autoApproved)), Stay: true})
	for _, e := range nodeEndingEvents {
		rows = append(rows,
			R{On: e, From: in(inService, noProvision, quiesce), To: expunged},
			R{On: e, From: in(remove), When: all(nodeLive), To: expunged},
			R{On: e, From: in(remove), When: all(nodeGone), Stay: true},
			R{On: e, From: in(NoPolicy, expunged), Stay: true})
	}
	rows = append(rows, replacePolicy()...)
	return define("node policy", "the operator's intent for a node", perMachine,
		func(s *State, _ int) *api.NodePolicy { return &s.NodePolicy },
		[]stateDef[api.NodePolicy]{
			{State: NoPolicy, Doc: "there is no node"},
			{State: inService, Doc: "accepts any placement"},
			{State: noProvision, Doc: "cordoned: accepts no new placements"},
			{State: quiesce, Doc: "drained: temporarily runs nothing"},
			{State: remove, Doc: "move all workloads away, then decommission", End: &stateExit[api.NodePolicy]{
				Raises: DecommissionNode, LeadsTo: remove, OperatorExit: Resume, Unless: nodeGone}},
			{State: expunged, Doc: "permanently lost, or treated as lost", End: &stateExit[api.NodePolicy]{
				Raises: DecommissionNode, LeadsTo: expunged, Unless: nodeGone}},
		}, rows)
}

func defineNodeState() *lifecycle {
	const (
		initializing   = api.NodeInitializing
		serving        = api.NodeInService
		quiesced       = api.NodeQuiesced
		decommissioned = api.NodeDecommissioned
	)
	type R = row[api.NodeState]
	rows := []R{
		{On: Confirm, From: in(initializing), Needs: all(keyLive, hasInventory), To: serving},
		{On: Confirm, From: in(serving), Already: true},
		{On: Quiesced, From: in(initializing, serving), Needs: all(toQuiesce, nothingRuns, unclaimed), To: quiesced},
		{On: Quiesced, From: in(quiesced), Already: true},
		{On: Resumed, From: in(quiesced), Needs: all(toServe), To: serving,
			Doc: "during a removal, only if a stopped placement must run to be evacuated"},
		{On: Resumed, From: in(serving), Already: true},
		{On: DecommissionNode, From: in(initializing, serving, quiesced), Needs: all(nodeLeaving, nothingPlaced, unclaimed), To: decommissioned},
		{On: DecommissionNode, From: in(decommissioned), Already: true},
	}
	for _, e := range approvalEvents {
		rows = append(rows,
			R{On: e, From: in(NoNode, decommissioned), To: initializing, Doc: "a new node"})
		if e == SetupComplete {
			continue // a machine in setup has no active node that it could keep
		}
		rows = append(rows,
			R{On: e, From: in(initializing, serving, quiesced), Stay: true, Doc: "the same node"})
	}
	rows = append(rows,
		R{On: Register, From: in(NoNode, decommissioned), When: all(autoApproved), To: initializing, Doc: "a new node"},
		R{On: Register, From: in(NoNode, initializing, serving, quiesced, decommissioned), When: all(not(autoApproved)), Stay: true})
	for _, e := range nodeEndingEvents {
		rows = append(rows,
			R{On: e, From: in(initializing, serving, quiesced), To: decommissioned},
			R{On: e, From: in(NoNode, decommissioned), Stay: true})
	}
	rows = append(rows, replaceNode()...)
	return define("node state", "the actual state of a node", perMachine,
		func(s *State, _ int) *api.NodeState { return &s.NodeState },
		[]stateDef[api.NodeState]{
			{State: NoNode, Doc: "there is no node"},
			{State: initializing, Doc: "created; waiting for its inventory"},
			{State: serving, Doc: "ready to run workloads"},
			{State: quiesced, Doc: "all workloads have stopped; host configuration stays in force"},
			{State: decommissioned, Doc: "permanently removed; the machine can rejoin only as a new node"},
		}, rows)
}

// defineDiskLifecycles returns a disk's lifecycles: policy and state, as for nodes.
func defineDiskLifecycles() []*lifecycle {
	const (
		inService      = api.DiskPolicyInService
		remove         = api.DiskPolicyGracefulRemove
		expunged       = api.DiskPolicyExpunged
		live           = api.DiskInService
		decommissioned = api.DiskDecommissioned
	)
	type P = row[api.DiskPolicy]
	type S = row[api.DiskState]
	policy := []P{
		{On: AdoptDisk, From: in(NoDiskPolicy), Needs: all(nodeStays), To: inService},
		{On: AdoptDisk, From: in(remove, expunged), Needs: all(nodeStays, diskGone), To: inService, Doc: "as a new disk"},
		{On: AdoptDisk, From: in(inService), Already: true},
		{On: RemoveDisk, From: in(inService), Needs: all(poolSpares), To: remove},
		{On: RemoveDisk, From: in(remove), Already: true},
		{On: KeepDisk, From: in(remove), Needs: all(diskLive), To: inService},
		{On: KeepDisk, From: in(inService), Already: true},
		{On: ExpungeDisk, From: in(inService), Needs: all(poolSpares), To: expunged},
		{On: ExpungeDisk, From: in(remove), Needs: all(diskLive, poolSpares), To: expunged},
		{On: ExpungeDisk, From: in(expunged), Already: true},
	}
	state := []S{
		{On: AdoptDisk, From: in(NoDisk, decommissioned), To: live},
		{On: DecommissionDisk, From: in(live), Needs: all(diskLeaving, hostConfirmed), To: decommissioned},
		{On: DecommissionDisk, From: in(decommissioned), Already: true},
	}
	for _, e := range []api.Event{SetupComplete, Refresh} {
		policy = append(policy,
			P{On: e, From: in(NoDiskPolicy, remove, expunged), When: all(adopts), To: inService,
				Doc: "the disks of the approved plan"},
			P{On: e, From: in(NoDiskPolicy, remove, expunged), When: all(not(adopts)), Stay: true})
		state = append(state,
			S{On: e, From: in(NoDisk, decommissioned), When: all(adopts), To: live},
			S{On: e, From: in(NoDisk, decommissioned), When: all(not(adopts)), Stay: true})
	}
	// The Refresh event also occurs outside setup, when disks may already be in
	// service.
	policy = append(policy, P{On: Refresh, From: in(inService), Stay: true})
	state = append(state, S{On: Refresh, From: in(live), Stay: true})
	for _, e := range []api.Event{Expunge, DecommissionNode, FactoryReset, Delete} {
		policy = append(policy,
			P{On: e, From: in(inService), To: expunged},
			P{On: e, From: in(remove), When: all(diskLive), To: expunged},
			P{On: e, From: in(remove), When: all(diskGone), Stay: true},
			P{On: e, From: in(NoDiskPolicy, expunged), Stay: true})
		if e == Expunge {
			continue // disks stay in service until the agent confirms or the node is decommissioned
		}
		state = append(state,
			S{On: e, From: in(live), To: decommissioned},
			S{On: e, From: in(NoDisk, decommissioned), Stay: true})
	}
	// When the node moves to replacement hardware, its disk records go with it and leave this machine.
	policy = append(policy, P{On: Supersede, From: in(NoDiskPolicy, inService, remove, expunged), To: NoDiskPolicy})
	state = append(state, S{On: Supersede, From: in(NoDisk, live, decommissioned), To: NoDisk})
	return []*lifecycle{
		define("disk policy", "the operator's intent for a disk", perDisk,
			func(s *State, m int) *api.DiskPolicy { return &s.Disks[m].Policy },
			[]stateDef[api.DiskPolicy]{
				{State: NoDiskPolicy, Doc: "not adopted"},
				{State: inService, Doc: "in use"},
				{State: remove, Doc: "move all workloads away, then decommission", End: &stateExit[api.DiskPolicy]{
					Raises: DecommissionDisk, LeadsTo: remove, OperatorExit: KeepDisk, Unless: diskGone}},
				{State: expunged, Doc: "permanently lost, or treated as lost", End: &stateExit[api.DiskPolicy]{
					Raises: DecommissionDisk, LeadsTo: expunged, Unless: diskGone}},
			}, policy),
		define("disk state", "the actual state of a disk", perDisk,
			func(s *State, m int) *api.DiskState { return &s.Disks[m].State },
			[]stateDef[api.DiskState]{
				{State: NoDisk, Doc: "not adopted"},
				{State: live, Doc: "in use"},
				{State: decommissioned, Doc: "no longer in use; adopting it again creates a new disk"},
			}, state),
	}
}
