package lifecycle

import "muster.internal/api"

// nodeRows returns a node's lifecycles: its policy (operator intent) and its state
// (observed).
func nodeRows() []*lifecycle {
	return []*lifecycle{policyRows(), nodeStateRows()}
}

// adopting lists the events that approve a registration. They reuse the machine's
// active node or create one.
var adopting = []api.Event{Approve, Redeem, SetupComplete, Refresh}

// ending lists the events that end the machine's node.
var ending = []api.Event{FactoryReset, Delete}

func policyRows() *lifecycle {
	const (
		serve   = api.PolicyInService
		noProv  = api.PolicyNoProvision
		quiesce = api.PolicyQuiesce
		remove  = api.PolicyGracefulRemove
		gone    = api.PolicyExpunged
	)
	type R = row[api.NodePolicy]
	rows := []R{
		{On: NoProvision, From: in(serve, quiesce), To: noProv},
		{On: NoProvision, From: in(noProv), Already: true},
		{On: Quiesce, From: in(serve, noProv), To: quiesce},
		{On: Quiesce, From: in(quiesce), Already: true},
		{On: GracefulRemove, From: in(serve, noProv, quiesce), To: remove},
		{On: GracefulRemove, From: in(remove), Already: true},
		{On: Resume, From: in(noProv, quiesce), To: serve},
		{On: Resume, From: in(remove), Needs: all(nodeLive), To: serve, Doc: "only while the removal is unfinished"},
		{On: Resume, From: in(serve), Already: true},
		{On: Expunge, From: in(serve, noProv, quiesce), To: gone},
		{On: Expunge, From: in(remove), Needs: all(nodeLive), To: gone},
		{On: Expunge, From: in(gone), Already: true},
	}
	for _, e := range adopting {
		rows = append(rows, R{On: e, From: in(NoPolicy), To: serve, Doc: "a new node"})
		if e == SetupComplete { // a machine in setup has no active node
			rows = append(rows, R{On: e, From: in(remove, gone), To: serve, Doc: "the machine rejoins as a new node"})
			continue
		}
		rows = append(rows,
			R{On: e, From: in(remove, gone), When: all(nodeGone), To: serve, Doc: "the machine rejoins as a new node"},
			R{On: e, From: in(remove), When: all(nodeLive), Stay: true},
			R{On: e, From: in(serve, noProv, quiesce), Stay: true, Doc: "the same node"})
	}
	// An auto-approve window never approves a machine with an active node, because such
	// a machine must have been disabled.
	rows = append(rows,
		R{On: Register, From: in(NoPolicy, remove, gone), When: all(autoApproved), To: serve, Doc: "a new node"},
		R{On: Register, From: in(NoPolicy, serve, noProv, quiesce, remove, gone), When: all(not(autoApproved)), Stay: true})
	for _, e := range ending {
		rows = append(rows,
			R{On: e, From: in(serve, noProv, quiesce), To: gone},
			R{On: e, From: in(remove), When: all(nodeLive), To: gone},
			R{On: e, From: in(remove), When: all(nodeGone), Stay: true},
			R{On: e, From: in(NoPolicy, gone), Stay: true})
	}
	rows = append(rows, replacePolicy()...)
	return define("node policy", "the operator's intent for a node", perMachine,
		func(s *State, _ int) *api.NodePolicy { return &s.NodePolicy },
		[]stateDef[api.NodePolicy]{
			{State: NoPolicy, Doc: "there is no node"},
			{State: serve, Doc: "accepts any placement"},
			{State: noProv, Doc: "cordoned: accepts no new placements"},
			{State: quiesce, Doc: "drained: temporarily runs nothing"},
			{State: remove, Doc: "move all workloads away, then decommission", End: &stateExit[api.NodePolicy]{
				Raises: DecommissionNode, Leads: remove, Out: Resume, Unless: nodeGone}},
			{State: gone, Doc: "permanently lost, or treated as lost", End: &stateExit[api.NodePolicy]{
				Raises: DecommissionNode, Leads: gone, Unless: nodeGone}},
		}, rows)
}

func nodeStateRows() *lifecycle {
	const (
		initial  = api.NodeInitializing
		serving  = api.NodeInService
		quiesced = api.NodeQuiesced
		decom    = api.NodeDecommissioned
	)
	type R = row[api.NodeState]
	rows := []R{
		{On: Confirm, From: in(initial), Needs: all(keyLive, inventoryIn), To: serving},
		{On: Confirm, From: in(serving), Already: true},
		{On: Quiesced, From: in(initial, serving), Needs: all(toQuiesce, nothingRuns, unclaimed), To: quiesced},
		{On: Quiesced, From: in(quiesced), Already: true},
		{On: Resumed, From: in(quiesced), Needs: all(toServe), To: serving, Doc: "during a removal, only if a stopped placement must run to be evacuated"},
		{On: Resumed, From: in(serving), Already: true},
		{On: DecommissionNode, From: in(initial, serving, quiesced), Needs: all(nodeLeaving, nothingPlaced, unclaimed), To: decom},
		{On: DecommissionNode, From: in(decom), Already: true},
	}
	for _, e := range adopting {
		rows = append(rows,
			R{On: e, From: in(NoNode, decom), To: initial, Doc: "a new node"})
		if e == SetupComplete {
			continue
		}
		rows = append(rows,
			R{On: e, From: in(initial, serving, quiesced), Stay: true, Doc: "the same node"})
	}
	rows = append(rows,
		R{On: Register, From: in(NoNode, decom), When: all(autoApproved), To: initial, Doc: "a new node"},
		R{On: Register, From: in(NoNode, initial, serving, quiesced, decom), When: all(not(autoApproved)), Stay: true})
	for _, e := range ending {
		rows = append(rows,
			R{On: e, From: in(initial, serving, quiesced), To: decom},
			R{On: e, From: in(NoNode, decom), Stay: true})
	}
	rows = append(rows, replaceNode()...)
	return define("node state", "the actual state of a node", perMachine,
		func(s *State, _ int) *api.NodeState { return &s.NodeState },
		[]stateDef[api.NodeState]{
			{State: NoNode, Doc: "there is no node"},
			{State: initial, Doc: "created; waiting for its inventory"},
			{State: serving, Doc: "ready to run workloads"},
			{State: quiesced, Doc: "all workloads have stopped; host configuration stays in force"},
			{State: decom, Doc: "permanently removed; the machine can rejoin only as a new node"},
		}, rows)
}

// diskRows returns a disk's lifecycles: policy and state, as for nodes.
func diskRows() []*lifecycle {
	const (
		serve  = api.DiskPolicyInService
		remove = api.DiskPolicyGracefulRemove
		gone   = api.DiskPolicyExpunged
		live   = api.DiskInService
		decom  = api.DiskDecommissioned
	)
	type P = row[api.DiskPolicy]
	type S = row[api.DiskState]
	policy := []P{
		{On: AdoptDisk, From: in(NoDiskPolicy), Needs: all(nodeStays), To: serve},
		{On: AdoptDisk, From: in(remove, gone), Needs: all(nodeStays, diskGone), To: serve, Doc: "as a new disk"},
		{On: AdoptDisk, From: in(serve), Already: true},
		{On: RemoveDisk, From: in(serve), Needs: all(poolSpares), To: remove},
		{On: RemoveDisk, From: in(remove), Already: true},
		{On: KeepDisk, From: in(remove), Needs: all(diskLive), To: serve},
		{On: KeepDisk, From: in(serve), Already: true},
		{On: ExpungeDisk, From: in(serve), Needs: all(poolSpares), To: gone},
		{On: ExpungeDisk, From: in(remove), Needs: all(diskLive, poolSpares), To: gone},
		{On: ExpungeDisk, From: in(gone), Already: true},
	}
	state := []S{
		{On: AdoptDisk, From: in(NoDisk, decom), To: live},
		{On: DecommissionDisk, From: in(live), Needs: all(diskLeaving, hostConfirmed), To: decom},
		{On: DecommissionDisk, From: in(decom), Already: true},
	}
	for _, e := range []api.Event{SetupComplete, Refresh} {
		policy = append(policy,
			P{On: e, From: in(NoDiskPolicy, remove, gone), When: all(adopts), To: serve, Doc: "the disks of the approved plan"},
			P{On: e, From: in(NoDiskPolicy, remove, gone), When: all(not(adopts)), Stay: true})
		state = append(state,
			S{On: e, From: in(NoDisk, decom), When: all(adopts), To: live},
			S{On: e, From: in(NoDisk, decom), When: all(not(adopts)), Stay: true})
	}
	// The Refresh event also occurs outside setup, when disks may already be in
	// service.
	policy = append(policy, P{On: Refresh, From: in(serve), Stay: true})
	state = append(state, S{On: Refresh, From: in(live), Stay: true})
	for _, e := range []api.Event{Expunge, DecommissionNode, FactoryReset, Delete} {
		policy = append(policy,
			P{On: e, From: in(serve), To: gone},
			P{On: e, From: in(remove), When: all(diskLive), To: gone},
			P{On: e, From: in(remove), When: all(diskGone), Stay: true},
			P{On: e, From: in(NoDiskPolicy, gone), Stay: true})
		if e == Expunge {
			continue // disks stay in service until the agent confirms or the node is decommissioned
		}
		state = append(state,
			S{On: e, From: in(live), To: decom},
			S{On: e, From: in(NoDisk, decom), Stay: true})
	}
	// The disks move with their node.
	policy = append(policy, P{On: Supersede, From: in(NoDiskPolicy, serve, remove, gone), To: NoDiskPolicy})
	state = append(state, S{On: Supersede, From: in(NoDisk, live, decom), To: NoDisk})
	return []*lifecycle{
		define("disk policy", "the operator's intent for a disk", perDisk,
			func(s *State, m int) *api.DiskPolicy { return &s.Disks[m].Policy },
			[]stateDef[api.DiskPolicy]{
				{State: NoDiskPolicy, Doc: "not adopted"},
				{State: serve, Doc: "in use"},
				{State: remove, Doc: "move all workloads away, then decommission", End: &stateExit[api.DiskPolicy]{
					Raises: DecommissionDisk, Leads: remove, Out: KeepDisk, Unless: diskGone}},
				{State: gone, Doc: "permanently lost, or treated as lost", End: &stateExit[api.DiskPolicy]{
					Raises: DecommissionDisk, Leads: gone, Unless: diskGone}},
			}, policy),
		define("disk state", "the actual state of a disk", perDisk,
			func(s *State, m int) *api.DiskState { return &s.Disks[m].State },
			[]stateDef[api.DiskState]{
				{State: NoDisk, Doc: "not adopted"},
				{State: live, Doc: "in use"},
				{State: decom, Doc: "no longer in use; adopting it again creates a new disk"},
			}, state),
	}
}
