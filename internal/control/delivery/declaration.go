package delivery

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/planner"
)

func (op Operations) Declare(ctx context.Context, nodeID string, d resource.Declaration, confirm ...string) (api.NodeDeclaration, error) {
	if d.CheckNotRedacted() != nil {
		// The operator may have edited a declaration that was shown with hashes in place of its sensitive
		// values, so restore those values. If that fails, CheckDeclaration rejects the remaining hashes.
		if current, err := op.LoadDeclaration(ctx, nodeID); err == nil && current.Own != nil {
			d = d.Unredacted(&current.Own.Declaration)
		}
	}
	d, err := validateOwn(d)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	node, err := op.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	if err := checkNodeImage(node, "declare"); err != nil {
		return api.NodeDeclaration{}, err
	}
	n, err := op.SaveOwnDeclaration(ctx, op.Now(), op.by, nodeID, d, confirm...)
	return op.redactDeclaration(n), err
}

// validateOwn checks an own declaration by itself, without the fleet's state, and returns it with its names normalized.
func validateOwn(d resource.Declaration) (resource.Declaration, error) {
	if len(d.Parts)+len(d.Revocations) > 0 {
		return d, api.Invalid("parts", "only the control plane sets parts and revocations; remove these fields")
	}
	// The template variables for the DNS zone and the overlay's peer list are reserved for modules.
	for _, name := range resource.SharedSets {
		if d.NamesSharedSet(name) {
			return d, api.Invalid("resources", "only the module that provides {{ %s }} can use it; remove it from the template", name)
		}
	}
	if len(d.SecretVersions) > 0 {
		return d, api.Invalid("secret_versions", "only the planner selects versions of secrets; remove the field")
	}
	d, err := planning.CheckDeclaration(d)
	if err != nil {
		return d, err
	}
	if errs := d.CheckCycles(); len(errs) > 0 {
		return d, api.InvalidDocument("the declaration is not valid", errs)
	}
	return d, nil
}

// SaveOwnDeclaration replaces a node's own declaration, which holds the resources that an operator
// declares directly on that node rather than in a module. Saving the same declaration again creates no
// new generation, unless the agent has reverted it. If d.Generation is set, the call fails if the
// stored declaration has changed since that generation.
func (s *Service) SaveOwnDeclaration(
	ctx context.Context, now time.Time, by api.Caller, nodeID string, d resource.Declaration, confirm ...string,
) (out api.NodeDeclaration, err error) {
	err = s.Write(ctx, "declaring a node", now, by, func(t *store.Tx) error {
		m, err := loadDeclarable(t, nodeID)
		if err != nil {
			return err
		}
		prev, err := store.FindOwnDeclaration(t, nodeID)
		if err != nil {
			return err
		}
		if err := checkBaseGeneration(t, m.Node, prev, d.Generation); err != nil {
			return err
		}
		if err := checkOwn(t, m, prev, d, nil); err != nil {
			return err
		}
		// Let a dry run preview what new values do to the placements. An unreadable declaration counts as empty.
		if old, _ := s.OpenOwnInEffect(prev); !maps.Equal(old.Values, d.Values) {
			core.Assume(ctx, planner.WhatIf{Nodes: []string{nodeID}, Values: map[string]map[string]string{nodeID: d.Values}})
		}
		if err := planning.GuardValues(t, prev, d.Values, confirm, func() error { return t.PutOwnDeclaration(prev, d) }); err != nil {
			return err
		}
		out, err = s.findNodeDeclaration(t, nodeID)
		// It does not matter if the node's latest complete declaration cannot be decrypted, because the
		// planner is about to build a new one from the declaration that was just saved.
		willBeReplaced := out.Own != nil && errors.Is(err, store.ErrUndecryptable)
		if err != nil && !willBeReplaced {
			return err
		}
		out.Generation = max(out.Generation, out.Own.Generation)
		out.Warnings, err = findUnusedValues(t, m.Node, d)
		return err
	})
	return out, err
}

// loadDeclarable returns the machine of a node, or a problem if the node takes no declaration any more.
func loadDeclarable(t *store.Tx, nodeID string) (*store.Machine, error) {
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return nil, err
	}
	if err := m.CheckNodeActive(); err != nil {
		return nil, err
	}
	return m, checkNotRetiring(t, m.Node)
}

// checkOwn returns a problem if d cannot replace prev as the resources that are declared directly on
// m's node, rather than by modules. restriction is nil unless the caller is read-only.
func checkOwn(t *store.Tx, m *store.Machine, prev store.OwnDeclarationRow, d resource.Declaration, restriction *Restriction) error {
	if data := blueprint.Own(d.Resources).Data(); len(data) > 0 && m.Node.Policy == api.PolicyGracefulRemove {
		return api.Problemf(api.CodeConflict, "cannot declare node %s: it is being removed, and the declaration keeps data in %s; "+
			"cancel the removal first (muster machine uncordon %s)", m.Node.Title(), api.JoinList(data), m.Node.Ref())
	}
	if err := store.CheckSecretsExist(t, d.Secrets()); err != nil {
		return err
	}
	if err := checkNoConflict(t, m.Node, d, restriction); err != nil {
		return err
	}
	if err := checkOwnDisks(t, m.Node, prev, d); err != nil {
		return err
	}
	for _, address := range installcheck.StaticAddresses(d.Network()) {
		err := netboot.CheckNotInstalled(t, address, m.UUID)
		if api.IsCode(err, api.CodeConflict) && t.Caller.Selector != "" {
			// Do not name the other machine to an operator who may see only some of the nodes.
			return api.Problemf(api.CodeConflict, "%s is a static address of another machine; choose another", address)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// retryOwnDeclaration delivers the declaration that an operator made directly on the node again, if the
// agent has reverted it. The declaration is checked like a new one, because its ports, disks and
// addresses have counted as free since the revert, and something else may have taken them.
func retryOwnDeclaration(t *store.Tx, m *store.Machine) error {
	own, err := store.FindOwnDeclaration(t, m.Node.ID)
	if err != nil {
		return err
	}
	if !own.Reverted {
		return nil
	}
	retire, err := store.FindCommand(t, m.Node.ID, api.CommandRetire)
	if err != nil {
		return err
	}
	if retire != nil {
		// A retiring agent would not apply the declaration. This is no error, because the retry is only a
		// side effect of an operator's request for a report, which the agent can still send.
		return nil
	}
	d, err := t.Store.OpenOwn(own)
	if err != nil {
		return err
	}
	err = checkOwn(t, m, own, d, nil)
	if p, isProblem := errors.AsType[*api.Problem](err); isProblem {
		return api.Problemf(p.Code, "the reverted declaration cannot be tried again, so replace it (muster machine config set %s FILE): %s",
			m.Node.Ref(), p.Detail)
	}
	if err != nil {
		return err
	}
	return t.RetryOwnDeclaration(m.Node.ID)
}

// checkBaseGeneration prevents lost updates. base is the generation on which an operator's edit is
// based, or 0 to skip the check. storedDecl is the stored declaration that the edit would replace. The
// result is a conflict if that declaration is newer than base, or if generation base does not exist yet.
func checkBaseGeneration(t *store.Tx, n api.Node, storedDecl store.OwnDeclarationRow, base int64) error {
	newest, err := store.FindLatestGeneration(t, n.ID)
	if err != nil {
		return err
	}
	newest = max(newest, storedDecl.Generation)
	isCurrent := storedDecl.Generation <= base && base <= newest
	if base == 0 || isCurrent {
		return nil
	}
	return api.Problemf(api.CodeConflict, "node %s is at generation %d, but this declaration is based on %d; "+
		"review the newer one (muster machine config show %s), then declare again", n.Title(), newest, base, n.ID)
}

// checkNoConflict returns a conflict if a resource or value of d, which an operator declares directly on
// node n, clashes with one of the node's placements in the target blueprint. With a restriction, it compares
// d with placeholders for the hidden values, and only warns of a clash that those may have caused.
func checkNoConflict(t *store.Tx, n api.Node, d resource.Declaration, restriction *Restriction) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if b == nil || len(d.Resources)+len(d.Values) == 0 {
		return nil
	}
	if restriction != nil {
		b = planning.BlueprintWithoutSecrets(*b)
	}
	renderer := blueprint.NewRenderer(b)
	planned := renderer.Node(n.ID)
	if planned == nil {
		return nil
	}
	if err := renderer.CheckOwnValues(planned, d.Values); err != nil {
		if restriction == nil {
			return api.Problemf(api.CodeConflict, "cannot declare node %s: %v", n.Title(), err)
		}
		restriction.Warn("node "+n.Title(), err.Error())
	}
	if c := renderer.OwnConflict(n.ID, d.Resources, planned.Placements); c != nil {
		hasValues := func(m module.Module) bool { return m.Name == c.Module && len(m.Values) > 0 }
		if restriction == nil || !slices.ContainsFunc(b.Modules, hasValues) {
			return api.Problemf(api.CodeConflict, "cannot declare node %s: %v; remove the resource from the declaration, "+
				"or use {{ values.NAME }} in the module and declare the node's value under values; "+
				"to move it out of the module, apply twice: first the module without it, and after that rollout the node", n.Title(), c)
		}
		restriction.Warn("node "+n.Title(), c.Error())
	}
	return checkNotTaken(t, n, b, d.Resources)
}

// findNodeDeclaration returns a node's latest complete declaration, which includes the resources of its
// modules. The field Own holds what an operator has declared directly on the node. If the complete
// declaration cannot be decrypted, the error is store.ErrUndecryptable, but Own is still filled in.
func (s *Service) findNodeDeclaration(from db.Querier, nodeID string) (api.NodeDeclaration, error) {
	d, latestErr := s.FindDeclaration(from, nodeID)
	if latestErr != nil && !errors.Is(latestErr, store.ErrUndecryptable) {
		return d.NodeDeclaration, latestErr
	}
	if d.Declaration.Resources == nil {
		d.Declaration.Resources = []resource.Resource{}
	}
	own, err := store.FindOwnDeclaration(from, nodeID)
	if err != nil {
		return d.NodeDeclaration, cmp.Or(latestErr, err)
	}
	if own.Found {
		if own.Declaration, err = s.OpenOwn(own); err != nil {
			return d.NodeDeclaration, cmp.Or(latestErr, err)
		}
		d.Own = &own.OwnDeclaration
	}
	return d.NodeDeclaration, latestErr
}

func (op Operations) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	n, err := op.LoadDeclaration(ctx, nodeID)
	return op.redactDeclaration(n), err
}

// ResolveConflict records an operator's decision about a resource that the agent reports as in conflict
// with what it found on the machine. The decisions "take" and "keep" are stored on the resource, which
// must be declared directly on the node and not by a module, and the node is declared again. The
// decision "forget" instead tells the agent to give up a resource that it cannot remove or stop.
func (op Operations) ResolveConflict(ctx context.Context, nodeID string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	if r.Resolve == resource.ResolveForget {
		if err := op.giveUp(ctx, nodeID, r); err != nil {
			return api.NodeDeclaration{}, err
		}
		return op.Declaration(ctx, nodeID)
	}
	if r.Resolve != resource.ResolveTake && r.Resolve != resource.ResolveKeep {
		return api.NodeDeclaration{}, api.Invalid("resolve", "%q is not take, keep or forget", r.Resolve)
	}
	current, err := op.LoadDeclaration(ctx, nodeID)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	reported, err := op.LoadOwned(ctx, nodeID) // the resources that the agent manages, as it last reported them
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return api.NodeDeclaration{}, err
	}
	if current.Declaration.Find(r.Ref) == nil || !isResolvable(reported.Owned, r.Ref) {
		return api.NodeDeclaration{}, errNoConflict(op.nodeTitle(ctx, nodeID), nodeID, r.Ref, reported.Owned)
	}
	isOverruled := slices.ContainsFunc(reported.Owned, func(o resource.Owned) bool { return o.Ref == r.Ref && o.Overruled })
	if r.Resolve == resource.ResolveTake && isOverruled {
		return api.NodeDeclaration{}, api.Problemf(api.CodeConflict,
			"on node %s, %s was kept locally although the declaration specifies take, so repeating take has no effect; "+
				"resolve it (in its module, if it has one) with keep, then with take once the agent has applied that; "+
				"or run on the machine: muster-host adopt resolve %[2]s take", op.nodeTitle(ctx, nodeID), r.Ref)
	}

	var d resource.Declaration
	if own := current.Own; own != nil {
		d = own.Declaration
		d.Generation, d.Resources = own.Generation, slices.Clone(d.Resources)
	}
	declared := d.Find(r.Ref)
	if declared == nil {
		return api.NodeDeclaration{}, errResolveInModule(op.nodeTitle(ctx, nodeID), r)
	}
	declared.Resolve = r.Resolve
	return op.Declare(ctx, nodeID, d) // fails if the generation changed since it was read
}

// LoadDeclaration returns a node's latest declaration, including sensitive values.
func (s *Service) LoadDeclaration(ctx context.Context, nodeID string) (d api.NodeDeclaration, err error) {
	err = s.Snapshot(ctx, "reading a declaration", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		if d, err = s.findNodeDeclaration(r, nodeID); err != nil {
			return err
		}
		if d.Generation == 0 && d.Own == nil {
			return api.Problemf(api.CodeNotFound, "node %s has no declaration yet", n.Title())
		}
		return nil
	})
	return d, err
}

// PendingUpdates holds the updates that a node's agent has not received yet.
type PendingUpdates struct {
	Generation  int64                 // generation of the latest declaration, or 0
	Declaration *resource.Declaration // set if newer than the agent's current generation
	Commands    []api.NodeCommand     // commands waiting for the agent
	GiveUp      []resource.Ref        // the resources named by a pending api.CommandGiveUp
	Erasures    []api.ErasureRequest  // erasures that the agent may start or resume
	BurnIn      api.BurnInOrder       // zero unless the node has an open burn-in
	// Rebooting is set if a forced reboot has been delivered, or an order to reboot has begun.
	Rebooting bool
	// LogsRequested is set if a request for the node's logs may be waiting; see PendingLogRequests.
	LogsRequested bool
	// QuorumVersion is the version of the node's api.QuorumAssignment.
	QuorumVersion string
	// Target is the ID of the target blueprint, which holds the DNS zone and the overlay's peers. That
	// blueprint is at least as new as Declaration.
	Target string

	pause store.Pause
	// hasWork is set if the node has a newer declaration, a command, an erasure or a burn-in, even one that
	// is not due yet.
	hasWork bool
	// hasCommands is set if the node has a command or an order, even one that is not due yet.
	hasCommands bool
	// hasBMCOrder is set if the node must set a new password in its BMC.
	hasBMCOrder bool
}

var pendingSummaryQuery = db.Define("polls/summary", `
SELECT COALESCE((SELECT max(generation) FROM declarations WHERE node_id = $1), 0),
 EXISTS (SELECT 1 FROM node_commands WHERE node_id = $1),
 EXISTS (SELECT 1 FROM log_streams WHERE node_id = $1 AND seq = 0),
 EXISTS (SELECT 1 FROM erasures WHERE node_id = $1 AND deadline IS NOT NULL),
 EXISTS (SELECT 1 FROM burn_ins WHERE node_id = $1 AND deadline IS NOT NULL),
 EXISTS (SELECT 1 FROM bmc_accounts WHERE node_id = $1 AND node_id <> ''),
 COALESCE((SELECT pause FROM nodes WHERE node_id = $1), '{}'),
 (SELECT blueprint_id FROM blueprint_target WHERE id = 1), `+quorums.QuorumVersionSQL)

// PendingUpdates returns the declaration and commands that a node's agent has not
// received, given the generation of its current declaration.
func (s *Service) PendingUpdates(ctx context.Context, nodeID string, agentGeneration int64) (n PendingUpdates, err error) {
	// Most polls find nothing, and need only this one query.
	var hasCommands, hasErasures, hasBurnIn, hasBMCOrder bool
	if err := s.Read(ctx, "checking for a node's pending updates", func(r *db.ReadTx) error {
		_, err := r.Get(pendingSummaryQuery, []any{nodeID},
			&n.Generation, &hasCommands, &n.LogsRequested, &hasErasures, &hasBurnIn, &hasBMCOrder, db.JSON(&n.pause), &n.Target, &n.QuorumVersion)
		return err
	}); err != nil {
		return n, err
	}
	hasJob := hasErasures || hasBurnIn || hasBMCOrder
	hasWork := hasCommands || hasJob
	if !hasWork && n.Generation <= agentGeneration {
		return n, nil
	}

	err = s.Snapshot(ctx, "reading a node's pending updates", func(r *db.ReadTx) (err error) {
		n = PendingUpdates{LogsRequested: n.LogsRequested, QuorumVersion: n.QuorumVersion, Target: n.Target, pause: n.pause, hasWork: true}
		n.hasBMCOrder = hasBMCOrder
		if hasErasures {
			if n.Erasures, err = findDueErasures(r, nodeID); err != nil {
				return err
			}
		}
		if hasBurnIn {
			b, err := store.FindOpenBurnIn(r, nodeID)
			if err != nil {
				return err
			}
			if b != nil {
				n.BurnIn = b.BurnInOrder
			}
		}
		if hasCommands {
			if err := n.readCommands(r, nodeID); err != nil {
				return err
			}
		}

		if n.Generation, err = store.FindLatestGeneration(r, nodeID); err != nil {
			return err
		}
		if n.Generation <= agentGeneration {
			return nil
		}
		// Only a node's first declaration waits for the first boot of its cloud image. An agent that already
		// has a declaration must be able to receive corrections.
		if agentGeneration == 0 {
			waits, err := awaitsFirstBoot(r, nodeID)
			if err != nil {
				return err
			}
			if waits {
				n.Generation = 0
				return nil
			}
		}
		target, err := store.FindTarget(r)
		if err != nil {
			return err
		}
		d, err := s.findDeliverable(r, nodeID)
		n.Generation, n.Declaration, n.Target = d.Generation, &d, target.ID
		return err
	})
	return n, err
}

// readCommands fills the fields of n that describe the node's commands.
func (n *PendingUpdates) readCommands(from db.Querier, nodeID string) (err error) {
	n.hasCommands = true
	if n.Commands, err = store.FindCommands(from, dueCommandsQuery, nodeID); err != nil {
		return err
	}
	if n.GiveUp, err = findGivenUp(from, nodeID); err != nil {
		return err
	}
	reboots, err := findReboots(from, nodeID)
	n.Rebooting = len(reboots) > 0
	return err
}

// awaitsFirstBoot reports whether the node still waits for the first boot of its cloud image. Until then,
// a declaration could interfere with cloud-init, or be applied to an operating system other than the
// one that was installed.
func awaitsFirstBoot(from db.Querier, nodeID string) (bool, error) {
	n, err := store.FindNodeByID(from, nodeID)
	if err != nil {
		return false, err
	}
	wait, err := store.FindFirstBootWait(from, n.ServerUUID)
	return wait != "", err
}

func findDueErasures(from db.Querier, nodeID string) (due []api.ErasureRequest, err error) {
	open, err := store.FindOpenErasures(from, nodeID)
	for _, e := range open {
		if e.State != api.ErasureWaiting && !e.WholeMachine {
			due = append(due, e.Request())
		}
	}
	return due, err
}

// findDeliverable returns a node's latest declaration as its agent receives it, with secrets.
func (s *Service) findDeliverable(from db.Querier, nodeID string) (resource.Declaration, error) {
	d, err := s.FindDeclaration(from, nodeID)
	if err != nil {
		return d.Declaration, err
	}
	if err := s.grants.AddGrants(from, nodeID, &d.Declaration); err != nil {
		return d.Declaration, err
	}
	err = s.secrets.AddSecrets(from, nodeID, &d.Declaration)
	return d.Declaration, err
}

// seesHashes reports whether the caller may see hashes in place of a declaration's sensitive values.
// A hash lets its reader test guesses of the value, so only callers who may change declarations see
// hashes. Such a caller could make a node disclose the value anyway.
func (op Operations) seesHashes() bool { return op.by.May(api.ActDeclare) }

func (op Operations) redactDeclaration(n api.NodeDeclaration) api.NodeDeclaration {
	as := resource.AsHidden
	if op.seesHashes() {
		as = resource.AsHash
	}
	n.Declaration = n.Declaration.Redacted(as)
	if n.Own != nil {
		own := *n.Own
		own.Declaration = own.Declaration.Redacted(as)
		n.Own = &own
	}
	return n
}

// errResolveInModule explains how to resolve a conflict in a module's resource.
func errResolveInModule(title string, r api.ConflictResolution) error {
	return api.Problemf(api.CodeConflict, "on node %s, %s belongs to a module; to resolve the conflict on every node, "+
		"add resolve: %s next to adopt: true in the module that declares it and add that as a new version (muster module add); "+
		"for this node only, run on the machine: muster-host adopt resolve %s %s",
		title, r.Ref, r.Resolve, r.Ref, r.Resolve)
}

// isResolvable reports whether the decision "take" or "keep" would affect the resource ref. That is so
// if the agent's list of its resources, owned, shows it as in conflict or as resolved earlier.
func isResolvable(owned []resource.Owned, ref resource.Ref) bool {
	return slices.ContainsFunc(owned, func(o resource.Owned) bool { return o.Ref == ref && (o.Conflict || o.Resolved != "") })
}

func errNoConflict(title, nodeID string, ref resource.Ref, owned []resource.Owned) error {
	p := api.Problemf(api.CodeConflict, "%s on node %s is not in conflict according to the agent's last report; "+
		"list conflicts with \"muster machine config owned %s\"", ref, title, nodeID)
	p.State = "no conflict"
	for _, o := range owned {
		if isResolvable(owned, o.Ref) {
			p.Allowed = append(p.Allowed, "resolve "+string(o.Ref))
		}
	}
	return p
}

// nodeTitle returns a node's display name for error messages.
func (s *Service) nodeTitle(ctx context.Context, nodeID string) string {
	if n, err := s.nodes.LoadNode(ctx, nodeID); err == nil {
		return n.Title()
	}
	return nodeID
}
