package delivery

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/installcheck"
)

func (op Operations) Declare(ctx context.Context, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	if len(d.Parts)+len(d.Revocations) > 0 {
		return api.NodeDeclaration{}, api.Invalid("parts", "only the control plane sets parts and revocations; remove these fields")
	}
	for _, name := range resource.SharedSets {
		if d.NamesSharedSet(name) {
			return api.NodeDeclaration{}, api.Invalid("resources", "only the module that provides {{ %s }} can use it; remove it from the template", name)
		}
	}
	if len(d.SecretVersions) > 0 {
		return api.NodeDeclaration{}, api.Invalid("secret_versions", "only the planner selects versions of secrets; remove the field")
	}
	if d.CheckNotRedacted() != nil {
		// If this fails, the hashes remain and are reported below.
		if current, err := op.LoadDeclaration(ctx, nodeID); err == nil && current.Own != nil {
			d = d.Unredacted(&current.Own.Declaration)
		}
	}
	d, err := planning.CheckDeclaration(d)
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
	n, err := op.SaveOwnDeclaration(ctx, op.Now(), op.by, nodeID, d)
	return op.redactDeclaration(n), err
}

// SaveOwnDeclaration replaces a node's own declaration. An unchanged one does not create a
// generation, unless the agent has reverted it. If d has a generation, the own
// declaration must not have changed since then.
func (s *Service) SaveOwnDeclaration(ctx context.Context, now time.Time, by api.Caller, nodeID string, d resource.Declaration) (out api.NodeDeclaration, err error) {
	err = s.Write(ctx, "declaring a node", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		if err := checkNotRetiring(t, m.Node); err != nil {
			return err
		}
		prev, err := store.FindOwnDeclaration(t, nodeID)
		if err != nil {
			return err
		}
		if err := checkBaseGeneration(t, m.Node, prev, d.Generation); err != nil {
			return err
		}
		if err := checkOwn(t, m, prev, d); err != nil {
			return err
		}
		if err := t.PutOwnDeclaration(prev, d); err != nil {
			return err
		}
		if out, err = s.findNodeDeclaration(t, nodeID); out.Own != nil && errors.Is(err, store.ErrUndecryptable) {
			err = nil // the planner is about to replace the undecryptable generation
		}
		if err == nil {
			out.Generation = max(out.Generation, out.Own.Generation)
		}
		return err
	})
	return out, err
}

// checkOwn returns a problem if d cannot take effect as the own declaration of m's node, in place of prev.
func checkOwn(t *store.Tx, m *store.Machine, prev store.OwnDeclarationRow, d resource.Declaration) error {
	if data := blueprint.Own(d.Resources).Data(); len(data) > 0 && m.Node.Policy == api.PolicyGracefulRemove {
		return api.Problemf(api.CodeConflict, "cannot declare node %s: it is being removed, and the declaration keeps data in %s; "+
			"cancel the removal first (muster machine uncordon %s)", m.Node.Title(), api.JoinList(data), m.Node.Ref())
	}
	if err := store.CheckSecretsExist(t, d.Secrets()); err != nil {
		return err
	}
	if err := checkNoConflict(t, m.Node, d); err != nil {
		return err
	}
	if err := checkOwnDisks(t, m.Node, prev, d); err != nil {
		return err
	}
	for _, at := range installcheck.StaticAddresses(d.Network()) {
		err := netboot.CheckNotInstalled(t, at, m.UUID)
		if api.IsCode(err, api.CodeConflict) && t.Caller.Selector != "" { // the machine may be somebody else's
			err = api.Problemf(api.CodeConflict, "%s is a static address of another machine; choose another", at)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// retryOwnDeclaration delivers a reverted own declaration again. It is checked like a new one, because
// its ports, disks and addresses have counted as free since the revert.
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
		return nil // its agent would not apply it, but can still report
	}
	d, err := t.Store.OpenOwn(own)
	if err != nil {
		return err
	}
	err = checkOwn(t, m, own, d)
	if p, isProblem := errors.AsType[*api.Problem](err); isProblem {
		return api.Problemf(p.Code, "the reverted declaration cannot be tried again, so replace it (muster machine config set %s FILE): %s",
			m.Node.Ref(), p.Detail)
	}
	if err != nil {
		return err
	}
	return t.RetryOwnDeclaration(m.Node.ID)
}

// checkBaseGeneration returns a conflict unless own was the node's own declaration in
// generation base. Generation 0 always passes.
func checkBaseGeneration(t *store.Tx, n api.Node, own store.OwnDeclarationRow, base int64) error {
	newest, err := store.FindLatestGeneration(t, n.ID)
	if err != nil {
		return err
	}
	if newest = max(newest, own.Generation); base == 0 || own.Generation <= base && base <= newest {
		return nil
	}
	return api.Problemf(api.CodeConflict, "node %s is at generation %d, but this declaration is based on %d; review the newer one (muster machine config show %s), then declare again", n.Title(), newest, base, n.ID)
}

// checkNoConflict rejects own resources that conflict with the node's placements in the
// target blueprint.
func checkNoConflict(t *store.Tx, n api.Node, d resource.Declaration) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if err != nil || b == nil || len(d.Resources) == 0 {
		return err
	}
	r := blueprint.NewRenderer(b)
	share := r.Node(n.ID)
	if share == nil {
		return nil
	}
	if c := r.OwnConflict(n.ID, d.Resources, share.Placements); c != nil {
		return api.Problemf(api.CodeConflict, "cannot declare node %s: %v; remove the resource from the declaration, or use {{ values.NAME }} in the module and declare the node's value under values", n.Title(), c)
	}
	return checkNotTaken(t, n, b, d.Resources)
}

// findNodeDeclaration returns a node's latest declaration and its own declaration.
func (s *Service) findNodeDeclaration(from db.Querier, nodeID string) (api.NodeDeclaration, error) {
	d, lost := s.FindDeclaration(from, nodeID)
	if lost != nil && !errors.Is(lost, store.ErrUndecryptable) {
		return d.NodeDeclaration, lost
	}
	own, err := store.FindOwnDeclaration(from, nodeID)
	if err == nil && own.Found {
		if own.Declaration, err = s.OpenOwn(own); err == nil {
			d.Own = &own.OwnDeclaration
		}
	}
	if d.Declaration.Resources == nil {
		d.Declaration.Resources = []resource.Resource{}
	}
	return d.NodeDeclaration, cmp.Or(lost, err)
}

func (op Operations) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	n, err := op.LoadDeclaration(ctx, nodeID)
	return op.redactDeclaration(n), err
}

// ResolveConflict republishes the node's own declaration with the operator's
// decision (take or keep) set on one conflicting resource.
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
	mirror, err := op.LoadOwned(ctx, nodeID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return api.NodeDeclaration{}, err
	}
	if current.Declaration.Find(r.Ref) == nil || !isResolvable(mirror.Owned, r.Ref) {
		return api.NodeDeclaration{}, errNoConflict(op.nodeTitle(ctx, nodeID), nodeID, r.Ref, mirror.Owned)
	}
	if r.Resolve == resource.ResolveTake && slices.ContainsFunc(mirror.Owned, func(o resource.Owned) bool { return o.Ref == r.Ref && o.Overruled }) {
		return api.NodeDeclaration{}, api.Problemf(api.CodeConflict, "on node %s, %s was kept locally although the declaration specifies take, so repeating take has no effect; resolve it (in its module, if it has one) with keep, then with take once the agent has applied that; or run on the machine: muster-host adopt resolve %[2]s take", op.nodeTitle(ctx, nodeID), r.Ref)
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
		d, err = s.findNodeDeclaration(r, nodeID)
		if err == nil && d.Generation == 0 && d.Own == nil {
			err = api.Problemf(api.CodeNotFound, "node %s has no declaration yet", n.Title())
		}
		return err
	})
	return d, err
}

// PendingUpdates holds the updates that a node's agent has not received yet.
type PendingUpdates struct {
	Generation  int64                 // generation of the latest declaration, or 0
	Declaration *resource.Declaration // set if newer than the agent's current generation
	Commands    []api.NodeCommand     // commands waiting for the agent
	GiveUp      []resource.Ref        // the resources of its api.CommandGiveUp
	Erasures    []api.ErasureRequest  // erasures that the agent may start or resume
	Patch       *api.PatchInstruction // due only if Commands has its kind
	BurnIn      api.BurnInOrder       // zero unless one is open
	// Rebooting is set if a reboot has been delivered, even one that is no longer in
	// Commands because an operator has ended the node's drain.
	Rebooting bool
	// PatchWithheld is set if Patch is an installation that was delivered, and is not repeated because an
	// operator has ended the node's drain.
	PatchWithheld bool
	// LogsRequested is set if PendingLogRequests may return something.
	LogsRequested bool
	// QuorumVersion is the version of the node's api.QuorumAssignment.
	QuorumVersion string
	// Target is the ID of the target blueprint, which has the shared sets. It is no older than Declaration.
	Target string
}

var pendingSummaryQuery = db.Define("polls/summary", `
SELECT COALESCE((SELECT max(generation) FROM declarations WHERE node_id = $1), 0),
 EXISTS (SELECT 1 FROM node_commands WHERE node_id = $1), EXISTS (SELECT 1 FROM log_streams WHERE node_id = $1 AND seq = 0),
 EXISTS (SELECT 1 FROM erasures WHERE node_id = $1 AND deadline IS NOT NULL),
 EXISTS (SELECT 1 FROM burn_ins WHERE node_id = $1 AND deadline IS NOT NULL),
 (SELECT blueprint_id FROM blueprint_target WHERE id = 1), `+quorums.QuorumVersionSQL)

// PendingUpdates returns the declaration and commands that a node's agent has not
// received, given the generation of its current declaration.
func (s *Service) PendingUpdates(ctx context.Context, nodeID string, agentGeneration int64) (n PendingUpdates, err error) {
	hasCommands, hasErasures, hasBurnIn := false, false, false
	if err := s.Read(ctx, "checking for a node's pending updates", func(r *db.ReadTx) error {
		_, err := r.Get(pendingSummaryQuery, []any{nodeID}, &n.Generation, &hasCommands, &n.LogsRequested, &hasErasures, &hasBurnIn, &n.Target, &n.QuorumVersion)
		return err
	}); err != nil || !hasCommands && !hasErasures && !hasBurnIn && n.Generation <= agentGeneration { // as for most polls
		return n, err
	}
	err = s.Snapshot(ctx, "reading a node's pending updates", func(r *db.ReadTx) (err error) {
		n = PendingUpdates{LogsRequested: n.LogsRequested, QuorumVersion: n.QuorumVersion, Target: n.Target}
		if hasErasures {
			if n.Erasures, err = findDueErasures(r, nodeID); err != nil {
				return err
			}
		}
		if hasBurnIn {
			if b, err := store.FindOpenBurnIn(r, nodeID); err != nil {
				return err
			} else if b != nil {
				n.BurnIn = b.BurnInOrder
			}
		}
		if hasCommands {
			if n.Commands, err = store.FindCommands(r, dueCommandsQuery, nodeID); err != nil {
				return err
			}
			if n.GiveUp, err = findGivenUp(r, nodeID); err != nil {
				return err
			}
			if n.Patch, err = planning.FindPatchInstruction(r, nodeID); err != nil {
				return err
			}
			if n.PatchWithheld, err = isPatchWithheld(r, nodeID, n); err != nil {
				return err
			}
			reboots, err := findReboots(r, nodeID)
			if n.Rebooting = len(reboots) > 0; err != nil {
				return err
			}
		}
		if n.Generation, err = store.FindLatestGeneration(r, nodeID); err != nil || n.Generation <= agentGeneration {
			return err
		}
		if agentGeneration == 0 { // an agent that has a declaration must get its corrections
			if waits, err := awaitsFirstBoot(r, nodeID); err != nil || waits {
				n.Generation = 0
				return err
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

func isPatchWithheld(from db.Querier, nodeID string, n PendingUpdates) (bool, error) {
	isDue := slices.ContainsFunc(n.Commands, func(c api.NodeCommand) bool { return c.Kind == api.CommandPatchDrained })
	if n.Patch == nil || isDue {
		return false, nil
	}
	c, err := store.FindCommand(from, nodeID, api.CommandPatchDrained)
	return c != nil && c.DeliveredAt != nil, err
}

// awaitsFirstBoot reports whether a declaration could get in the way of cloud-init, or reach the wrong system.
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
	if err == nil {
		err = s.grants.AddGrants(from, nodeID, &d.Declaration)
	}
	if err == nil {
		err = s.secrets.AddSecrets(from, nodeID, &d.Declaration)
	}
	return d.Declaration, err
}

// seesHashes reports whether the caller may see hashes of secrets, against which guesses can be
// tested. A caller that can declare could have a node disclose the secrets themselves.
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
	return api.Problemf(api.CodeConflict, "on node %s, %s belongs to a module; to resolve the conflict on every node, add resolve: %s next to adopt: true in the module that declares it and add that as a new version (muster module add); for this node only, run on the machine: muster-host adopt resolve %s %s",
		title, r.Ref, r.Resolve, r.Ref, r.Resolve)
}

// isResolvable reports whether a take or keep decision would affect a resource: it is
// in conflict, or an earlier decision kept it.
func isResolvable(owned []resource.Owned, ref resource.Ref) bool {
	return slices.ContainsFunc(owned, func(o resource.Owned) bool { return o.Ref == ref && (o.Conflict || o.Resolved != "") })
}

func errNoConflict(title, nodeID string, ref resource.Ref, owned []resource.Owned) error {
	p := api.Problemf(api.CodeConflict, "%s on node %s is not in conflict according to the agent's last report; list conflicts with \"muster machine config owned %s\"", ref, title, nodeID)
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
