package events

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/audit"
)

// subjectTypes lists the types of all subjects. Webhooks do not receive refused requests.
var subjectTypes = append(slices.Clone(webhooks.SubjectTypes), strings.TrimSuffix(api.RefusalSubjectPrefix, "/"))

// resolveAuditFilter replaces the names in a filter with the subjects and actor that the log uses
// for them. Whatever it does not know, and a filter that cannot match, is a CodeInvalid problem.
func (s *Service) resolveAuditFilter(ctx context.Context, f api.AuditFilter) (q audit.Query, err error) {
	q = audit.Query{Kind: f.Kind, People: f.People, Text: strings.TrimSpace(f.Search)}
	if f.Kind != "" {
		if err := audit.CheckKind("kind", f.Kind, subjectTypes); err != nil {
			return q, err
		}
	}
	if err := q.SetPeriod(f.Since, f.Until, s.Now()); err != nil {
		return q, err
	}
	if f.Until != "" && !f.Archived {
		if err := s.checkUntil(ctx, q.Until); err != nil {
			return q, err
		}
	}
	if q.Subjects, err = s.resolveSubjects(ctx, f); err != nil {
		return q, err
	}
	subjectType, _, _ := strings.Cut(f.Kind, ".")
	hasType := func(subject string) bool { return strings.HasPrefix(subject+"/", subjectType+"/") }
	if f.Kind != "" && f.Subject != "" && !slices.ContainsFunc(q.Subjects, hasType) {
		return q, api.Invalid("kind", "%.70q has no entries of the type %s; leave out the kind or the subject", f.Subject, subjectType)
	}
	q.Actor, err = s.resolveActor(ctx, f.Actor, f.Archived)
	if err == nil && f.People && f.Actor != "" && f.Subject == "" && !strings.HasPrefix(q.Actor, "operator:") {
		err = api.Invalid("people", "the actor %.70q is not a person; leave out one of the two filters", f.Actor)
	}
	return q, err
}

// checkUntil returns a problem if all entries before a time are in the archives.
func (s *Service) checkUntil(ctx context.Context, until time.Time) error {
	oldest, err := s.AuditAfter(ctx, 0, "", 1)
	if err != nil || len(oldest) == 0 || oldest[0].Seq == 1 || oldest[0].At.Before(until) {
		return err
	}
	return api.Invalid("until", "the entries before %s UTC have been archived; search them with muster audit export",
		oldest[0].At.UTC().Format(time.DateTime))
}

// resolveSubjects returns the subjects that a filter selects. A machine's name without a type stands
// for everything that belongs to the machine.
func (s *Service) resolveSubjects(ctx context.Context, f api.AuditFilter) ([]string, error) {
	subject, err := s.resolveSubject(ctx, f.Subject, f.Wait > 0, f.Archived)
	if err != nil || subject == "" {
		return nil, err
	}
	if !strings.Contains(f.Subject, "/") {
		if uuid, err := s.machineOf(ctx, subject); err != nil {
			return nil, err
		} else if uuid != "" {
			return s.MachineSubjects(ctx, uuid)
		}
	}
	return []string{subject}, nil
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
	if subject, err := s.findSubject(ctx, ref); err != nil || subject != "" || ref == "" {
		return subject, err
	}
	switch subjectType, name, hasType := strings.Cut(ref, "/"); {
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

// findSubject returns the subject that TYPE/NAME or NAME stands for, or "" if there is none.
func (s *Service) findSubject(ctx context.Context, ref string) (string, error) {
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
	if len(found) == 0 && db.LimitOf(ctx) == nil { // former names are of the whole fleet
		var err error
		if found, err = s.onceNamed(ctx, name, types); err != nil {
			return "", err
		}
	}
	if slices.ContainsFunc(found, func(set string) bool { return strings.HasPrefix(set, "node/") }) { // a node stands for its machine
		found = slices.DeleteFunc(found, func(set string) bool { return strings.HasPrefix(set, "registration/") })
	}
	if len(found) > 1 {
		return "", api.Invalid("subject", "%.70q is ambiguous; use one of %s", ref, api.ListSome(found))
	}
	return cmp.Or(found...), nil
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
	if name == "" || !requested && (subjectType == "power" || subjectType == "condition" || subjectType == "machine-of") {
		return nil, nil
	}
	if known, err := s.HasAuditSubject(ctx, subjectType+"/"+name); err != nil || known {
		return []string{name}, err
	}
	switch subjectType {
	case "node":
		nodes, err := s.nodesNamed(ctx, name)
		return mapTo(nodes, func(n api.Node) string { return n.ID }), err
	case "registration", "power", "condition", "machine-of":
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
			return !strings.EqualFold(d.Disk.Name(), name) && !strings.EqualFold(d.Disk.WWN, name) && !api.MatchesID(d.ID, name)
		})
		return mapTo(disks, func(d api.NodeDisk) string { return d.ID }), err
	}
	if !requested {
		return nil, nil
	}
	return s.expandShortID(ctx, subjectType, name)
}

// The range keeps the search to the index entries of one type.
var shortIDQuery = db.Define("audit/short-id", `SELECT DISTINCT subject FROM audit WHERE subject > $1 AND subject < $2 AND subject LIKE $3`)

// expandShortID returns the IDs of the subjects of one type that the list of entries abbreviates to short.
func (s *Service) expandShortID(ctx context.Context, subjectType, short string) (ids []string, _ error) {
	if len(short) != api.ShortIDLength || strings.Trim(short, "0123456789abcdef") != "" {
		return nil, nil
	}
	subjects, err := db.Load(ctx, s.Read, "searching for a short ID", func(r *db.ReadTx) ([]string, error) {
		return db.Select[string](r, shortIDQuery, subjectType+"/", subjectType+"/z", subjectType+"/%"+short)
	})
	if err != nil {
		return nil, err
	}
	for _, subject := range subjects {
		visible, err := s.HasAuditSubject(ctx, subject)
		if err != nil {
			return nil, err
		}
		if visible {
			ids = append(ids, strings.TrimPrefix(subject, subjectType+"/"))
		}
	}
	return ids, nil
}

// nodesNamed returns the nodes with a name or, if there are none, the decommissioned ones.
func (s *Service) nodesNamed(ctx context.Context, name string) ([]api.Node, error) {
	page, err := s.nodes.ListNodes(ctx, api.NodeFilter{Name: name, Live: true})
	if err == nil && len(page.Items) == 0 {
		page, err = s.nodes.ListNodes(ctx, api.NodeFilter{Name: name})
	}
	return page.Items, err
}

var formerNamesQuery = db.Define("audit/former-names", `
SELECT subject, detail FROM audit WHERE action IN ('rename', 'delete') AND seq > 0 AND lower(detail) LIKE $1 ORDER BY seq`)

// onceNamed returns the subjects, among those of some types, of the nodes that have been renamed from
// name, and of the deleted machines that had it as their hostname or serial number.
func (s *Service) onceNamed(ctx context.Context, name string, types []string) (subjects []string, err error) {
	if name == "" || !slices.Contains(types, "node") && !slices.Contains(types, "registration") {
		return nil, nil
	}
	err = s.Read(ctx, "searching for a former name", func(r *db.ReadTx) error {
		subjects = nil
		return r.Each(formerNamesQuery, []any{"%" + strings.ToLower(name) + "%"}, func(scan db.Scan) error {
			var subject, detail string
			var d struct{ From, Hostname, Serial string }
			err := scan(&subject, &detail)
			json.Unmarshal([]byte(detail), &d) // all fields are optional
			subjectType, _, _ := strings.Cut(subject, "/")
			named := subjectType == "node" && strings.EqualFold(d.From, name) || strings.EqualFold(d.Hostname, name) || strings.EqualFold(d.Serial, name)
			if named && slices.Contains(types, subjectType) && !slices.Contains(subjects, subject) {
				subjects = append(subjects, subject)
			}
			return err
		})
	})
	return subjects, err
}

func mapTo[T any](all []T, f func(T) string) (ids []string) {
	for _, item := range all {
		ids = append(ids, f(item))
	}
	return slices.Compact(ids)
}

// resolveActor returns the actor that TYPE:NAME or NAME stands for.
func (s *Service) resolveActor(ctx context.Context, ref string, archived bool) (string, error) {
	if slices.Contains([]string{"", "system", "anonymous"}, ref) {
		return ref, nil
	}
	types, name := []string{"operator", "key", "node"}, ref
	actorType, rest, _ := strings.Cut(ref, ":")
	hasType := slices.Contains(types, actorType) && rest != "" // the name of an SSO operator has a colon too
	if hasType {
		types, name = []string{actorType}, rest
	}
	if db.LimitOf(ctx) != nil { // the caller may not learn which actors exist, except for their own nodes
		nodes, err := s.nodesNamed(ctx, name)
		switch {
		case len(nodes) == 1 && slices.Contains(types, "node"):
			return "node:" + nodes[0].ID, err
		case hasType:
			return ref, err
		}
		return "operator:" + ref, err
	}
	if known, err := s.HasAuditActor(ctx, ref); err != nil || known {
		return ref, err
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
	operators, err := s.auth.Operators(ctx)
	if err != nil {
		return "", err
	}
	return "", api.Invalid("actor", "the audit log knows no actor %.70q; use system, anonymous, a node, the ID of a key, or an operator: %s",
		ref, api.ListSome(mapTo(operators, func(o api.Operator) string { return o.Name })))
}
