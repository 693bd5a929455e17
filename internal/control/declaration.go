package control

import (
	"context"
	"encoding/json"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
)

// checkDeclaration rejects a declaration that the control plane may not send to an
// agent, or that the agent would reject. It returns the declaration with its names
// normalized.
func checkDeclaration(d resource.Declaration) (resource.Declaration, error) {
	pins, parts, revocations := d.SecretVersions, d.Parts, d.Revocations
	d.SecretVersions, d.Parts, d.Revocations = nil, nil, nil // only the control plane sets these, so Parse refuses them
	text, err := json.Marshal(d)
	if err != nil {
		return d, err
	}
	if d, err = resource.Parse("declaration", text); err != nil {
		p := api.Problemf(api.CodeInvalid, "the declaration is not valid")
		for _, line := range strings.Split(err.Error(), "\n") {
			p.Errors = append(p.Errors, api.FieldError{Field: "resources", Message: strings.TrimPrefix(line, "declaration: ")})
		}
		return d, p
	}
	if err := d.CheckRemote(); err != nil {
		return d, api.Invalid("resources", "%v", err)
	}
	if err := d.CheckNotRedacted(); err != nil {
		return d, api.Invalid("resources", "%v", err)
	}
	d.SecretVersions, d.Parts, d.Revocations = pins, parts, revocations
	return d, nil
}

func (s session) Declare(ctx context.Context, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	if len(d.Parts)+len(d.Revocations) > 0 {
		return api.NodeDeclaration{}, api.Invalid("parts", "only the control plane sets parts and revocations; remove these fields")
	}
	if len(d.SecretVersions) > 0 {
		return api.NodeDeclaration{}, api.Invalid("secret_versions", "only the planner selects versions of secrets; remove the field")
	}
	if d.CheckNotRedacted() != nil {
		// If this fails, the hashes remain and are reported below.
		if current, err := s.store.LoadDeclaration(ctx, nodeID); err == nil && current.Own != nil {
			d = d.Unredacted(&current.Own.Declaration)
		}
	}
	d, err := checkDeclaration(d)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	node, err := s.Node(ctx, nodeID)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	if err := checkNodeImage(node, "declare"); err != nil {
		return api.NodeDeclaration{}, err
	}
	n, err := s.store.SaveOwnDeclaration(ctx, s.now(), s.by, nodeID, d)
	return s.redactDeclaration(n), err
}

// seesHashes reports whether the caller may see hashes of secrets, against which guesses can be
// tested. A caller that can declare could have a node disclose the secrets themselves.
func (s session) seesHashes() bool { return s.by.May(api.ActDeclare) }

func (s session) redactDeclaration(n api.NodeDeclaration) api.NodeDeclaration {
	as := resource.AsHidden
	if s.seesHashes() {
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

func (s session) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	n, err := s.store.LoadDeclaration(ctx, nodeID)
	return s.redactDeclaration(n), err
}

// ResolveConflict republishes the node's own declaration with the operator's
// decision (take or keep) set on one conflicting resource.
func (s session) ResolveConflict(ctx context.Context, nodeID string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	if r.Resolve != resource.ResolveTake && r.Resolve != resource.ResolveKeep {
		return api.NodeDeclaration{}, api.Invalid("resolve", "%q is neither take nor keep", r.Resolve)
	}
	current, err := s.store.LoadDeclaration(ctx, nodeID)
	if err != nil {
		return api.NodeDeclaration{}, err
	}
	mirror, err := s.store.LoadOwned(ctx, nodeID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return api.NodeDeclaration{}, err
	}
	if current.Declaration.Find(r.Ref) == nil || !isResolvable(mirror.Owned, r.Ref) {
		return api.NodeDeclaration{}, errNoConflict(s.nodeTitle(ctx, nodeID), nodeID, r.Ref, mirror.Owned)
	}
	if r.Resolve == resource.ResolveTake && slices.ContainsFunc(mirror.Owned, func(o resource.Owned) bool { return o.Ref == r.Ref && o.Overruled }) {
		return api.NodeDeclaration{}, api.Problemf(api.CodeConflict, "on node %s, %s was kept locally although the declaration specifies take, so repeating take has no effect; resolve it (in its module, if it has one) with keep, then with take once the agent has applied that; or run on the machine: muster-host adopt resolve %[2]s take", s.nodeTitle(ctx, nodeID), r.Ref)
	}
	var d resource.Declaration
	if own := current.Own; own != nil {
		d = own.Declaration
		d.Generation, d.Resources = own.Generation, slices.Clone(d.Resources)
	}
	declared := d.Find(r.Ref)
	if declared == nil {
		return api.NodeDeclaration{}, errResolveInModule(s.nodeTitle(ctx, nodeID), r)
	}
	declared.Resolve = r.Resolve
	return s.Declare(ctx, nodeID, d) // fails if the generation changed since it was read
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
	p := api.Problemf(api.CodeConflict, "%s on node %s is not in conflict according to the agent's last report; list conflicts with \"muster node owned %s\"", ref, title, nodeID)
	p.State = "no conflict"
	for _, o := range owned {
		if isResolvable(owned, o.Ref) {
			p.Allowed = append(p.Allowed, "resolve "+string(o.Ref))
		}
	}
	return p
}

func (s session) NodeBriefing(ctx context.Context, nodeID string) (resource.Briefing, error) {
	r, err := s.NodeReport(ctx, nodeID)
	return r.Report.Briefing(), err
}

func (s session) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	r, err := s.store.LoadReport(ctx, nodeID)
	if api.IsCode(err, api.CodeNotFound) {
		if n, err := s.Node(ctx, nodeID); err == nil && n.ImageProblem() != "" {
			return r, api.Problemf(api.CodeNotFound, "node %s has no report: %s", n.Title(), n.ImageProblem())
		}
	}
	if err != nil {
		return r, err
	}
	if !s.seesHashes() {
		if r.Report = r.Report.WithHiddenHashes(); r.Notable != nil {
			r.Notable = new(r.Notable.WithHiddenHashes())
		}
	}
	return r, attachExcerpts(ctx, s, nodeID, delivery.ReportExcerpts, r.Report.Lines, reportExcerpt)
}

func (s session) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	o, err := s.store.LoadOwned(ctx, nodeID)
	if !s.seesHashes() {
		for i := range o.Owned {
			o.Owned[i] = o.Owned[i].WithHiddenHashes()
		}
	}
	return o, err
}

func (s session) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	return s.store.NodeProfile(ctx, nodeID)
}

func (s session) NodeHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	h, err := s.store.LoadHealth(ctx, nodeID)
	if err != nil {
		return h, err
	}
	if err := attachExcerpts(ctx, s, nodeID, delivery.HealthExcerpts, h.Placements, healthExcerpt); err != nil {
		return h, err
	}
	node, err := s.Node(ctx, nodeID)
	if err == nil && node.Link == nil {
		h.UnavailableReason = "the agent has never connected"
	}
	return h, err
}
