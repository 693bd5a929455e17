package events

import (
	"context"
	"encoding/json"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/audit"
)

// subjectTypes lists the types of all subjects. Webhooks do not receive refused requests.
var subjectTypes = append(slices.Clone(webhooks.SubjectTypes), strings.TrimSuffix(api.RefusalSubjectPrefix, "/"))

// resolveAuditFilter replaces the names in a filter with the subject and actor that the log uses
// for them. Whatever it does not know is a CodeInvalid problem.
func (s *Service) resolveAuditFilter(ctx context.Context, f api.AuditFilter) (_ api.AuditFilter, err error) {
	if f.Kind != "" {
		if err := audit.CheckKind("kind", f.Kind, subjectTypes); err != nil {
			return f, err
		}
	}
	if f.Subject, err = s.resolveSubject(ctx, f.Subject, f.Wait > 0, f.Archived); err != nil {
		return f, err
	}
	f.Actor, err = s.resolveActor(ctx, f.Actor, f.Archived)
	return f, err
}

// checkKindPrefix returns a problem unless the kind of some event begins with prefix.
func checkKindPrefix(prefix string) error {
	if strings.HasPrefix(api.ProgressKind, prefix) || slices.ContainsFunc(subjectTypes, func(t string) bool { return strings.HasPrefix(t, prefix) }) {
		return nil
	}
	return audit.CheckKindPrefix("kind", prefix, subjectTypes)
}

// resolveSubject returns the subject that TYPE/NAME or NAME stands for. A reader who waits may
// name a machine or a refusal that is yet to come.
func (s *Service) resolveSubject(ctx context.Context, ref string, waits, archived bool) (string, error) {
	if known, err := s.HasAuditSubject(ctx, ref); err != nil || known || ref == "" {
		return ref, err
	}
	types, name := subjectTypes, ref
	subjectType, rest, hasType := strings.Cut(ref, "/")
	if hasType {
		if err := api.OneOf("subject", subjectType, subjectTypes); err != nil {
			return "", err
		}
		types, name = []string{subjectType}, rest
	}
	var found []string
	for _, t := range types {
		ids, err := s.subjectIDs(ctx, t, name, hasType)
		if err != nil {
			return "", err
		}
		for _, id := range ids {
			found = append(found, t+"/"+id)
		}
	}
	if len(found) == 0 && slices.Contains(types, "node") {
		var err error
		if found, err = s.nodesOnceNamed(ctx, name); err != nil {
			return "", err
		}
	}
	if slices.ContainsFunc(found, func(set string) bool { return strings.HasPrefix(set, "node/") }) { // a node stands for its machine
		found = slices.DeleteFunc(found, func(set string) bool { return strings.HasPrefix(set, "registration/") })
	}
	switch {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return "", api.Invalid("subject", "%.70q is ambiguous; use one of %s", ref, api.ListSome(found))
	case hasType && waits && mayAppear(subjectType, name):
		return ref, nil
	case hasType && archived:
		if a, err := s.NewestArchive(ctx); err != nil || a.Last > 0 {
			return ref, err
		}
	}
	return "", api.Invalid("subject", "nothing is named %.70q, and no audit entry outside the archives is about it; "+
		"use NAME or TYPE/NAME, where TYPE is one of %s", ref, api.JoinList(subjectTypes))
}

// mayAppear reports whether a subject can be known before its first audit entry.
func mayAppear(subjectType, name string) bool {
	_, err := core.ParseMachineUUID(name)
	mac, _ := api.ParseMAC(name)
	return subjectType == "request" || subjectType == "registration" && err == nil || subjectType == "boot-record" && mac == name && mac != ""
}

// subjectIDs returns the IDs of the objects of one type that have a name, even if they no longer
// exist. Types that only restate a machine are searched only on request.
func (s *Service) subjectIDs(ctx context.Context, subjectType, name string, requested bool) (ids []string, err error) {
	if mac, err := api.ParseMAC(name); err == nil && subjectType == "boot-record" {
		name = mac
	}
	if name == "" || !requested && (subjectType == "power" || subjectType == "machine-of") {
		return nil, nil
	}
	if known, err := s.HasAuditSubject(ctx, subjectType+"/"+name); err != nil || known {
		return []string{name}, err
	}
	switch subjectType {
	case "node":
		nodes, err := s.nodesNamed(ctx, name)
		return mapTo(nodes, func(n api.Node) string { return n.ID }), err
	case "registration", "power", "machine-of":
		machines, err := s.Store.Registrations(ctx, api.RegistrationFilter{Name: name})
		if err != nil || len(machines.Items) > 0 {
			return mapTo(machines.Items, func(r api.Registration) string { return r.ServerUUID }), err
		}
		nodes, err := s.nodesNamed(ctx, name) // they outlive their machines
		return mapTo(nodes, func(n api.Node) string { return n.ServerUUID }), err
	case "placement":
		placements, err := s.planning.ListPlacements(ctx, api.PlacementFilter{Name: name, State: api.PlacementAny})
		return mapTo(placements.Items, func(p api.PlacementRecord) string { return p.ID }), err
	case "disk":
		disks, err := api.All(ctx, s.hardware.ListDisks, api.DiskFilter{Search: name})
		disks = slices.DeleteFunc(disks, func(d api.NodeDisk) bool {
			return !strings.EqualFold(d.Disk.Serial, name) && !api.MatchesID(d.ID, name)
		})
		return mapTo(disks, func(d api.NodeDisk) string { return d.ID }), err
	}
	return nil, nil
}

// nodesNamed returns the nodes with a name or, if there are none, the decommissioned ones.
func (s *Service) nodesNamed(ctx context.Context, name string) ([]api.Node, error) {
	page, err := s.nodes.ListNodes(ctx, api.NodeFilter{Name: name, Live: true})
	if err == nil && len(page.Items) == 0 {
		page, err = s.nodes.ListNodes(ctx, api.NodeFilter{Name: name})
	}
	return page.Items, err
}

// nodesOnceNamed returns the subjects of the nodes that have been renamed from name.
func (s *Service) nodesOnceNamed(ctx context.Context, name string) (subjects []string, err error) {
	for e, err := range api.Each(ctx, s.Store.Audit, api.AuditFilter{Kind: "node." + nodes.ActionRename}) {
		if err != nil {
			return nil, err
		}
		var d struct{ From string }
		if json.Unmarshal(e.Detail, &d) == nil && name != "" && strings.EqualFold(d.From, name) && !slices.Contains(subjects, e.Subject) {
			subjects = append(subjects, e.Subject)
		}
	}
	return subjects, nil
}

func mapTo[T any](all []T, f func(T) string) (ids []string) {
	for _, item := range all {
		ids = append(ids, f(item))
	}
	return slices.Compact(ids)
}

// resolveActor returns the actor that TYPE:NAME or NAME stands for.
func (s *Service) resolveActor(ctx context.Context, ref string, archived bool) (string, error) {
	if known, err := s.HasAuditActor(ctx, ref); err != nil || known || slices.Contains([]string{"", "system", "anonymous"}, ref) {
		return ref, err
	}
	types, name := []string{"operator", "key", "node"}, ref
	actorType, rest, _ := strings.Cut(ref, ":")
	hasType := slices.Contains(types, actorType) && rest != "" // the name of an SSO operator has a colon too
	if hasType {
		types, name = []string{actorType}, rest
	}
	var found []string
	for _, t := range types {
		ids, err := s.subjectIDs(ctx, t, name, true) // its creation is an entry, even if it has done nothing
		if err == nil && len(ids) == 0 {
			var acted bool
			if acted, err = s.HasAuditActor(ctx, t+":"+name); acted {
				ids = []string{name}
			}
		}
		if err != nil {
			return "", err
		}
		for _, id := range ids {
			found = append(found, t+":"+id)
		}
	}
	switch {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return "", api.Invalid("actor", "%.70q is ambiguous; use one of %s", ref, api.ListSome(found))
	case hasType && archived:
		if a, err := s.NewestArchive(ctx); err != nil || a.Last > 0 {
			return ref, err
		}
	}
	if db.LimitOf(ctx) != nil {
		return "", api.Invalid("actor", "no audit entry about your nodes has the actor %.70q", ref)
	}
	operators, err := s.auth.Operators(ctx)
	if err != nil {
		return "", err
	}
	return "", api.Invalid("actor", "the audit log knows no actor %.70q; use system, anonymous, a node, the ID of a key, or an operator: %s",
		ref, api.ListSome(mapTo(operators, func(o api.Operator) string { return o.Name })))
}
