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

// subjectTypes lists the types of object that an audit entry can be about, such as "node" in the subject
// "node/ID". These are the types whose events webhooks can receive, plus the type for refused requests.
var subjectTypes = append(slices.Clone(webhooks.SubjectTypes), strings.TrimSuffix(api.RefusalSubjectPrefix, "/"))

// resolveAuditFilter replaces the names in a filter with the subjects and actor that the log uses
// for them. It returns a CodeInvalid problem for an unknown name, and for a filter that can never match.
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
	if q.Actor, err = s.resolveActor(ctx, f.Actor, f.Archived); err != nil {
		return q, err
	}
	actorIsNotPerson := f.Actor != "" && !strings.HasPrefix(q.Actor, "operator:")
	if f.People && f.Subject == "" && actorIsNotPerson {
		return q, api.Invalid("people", "the actor %.70q is not a person; leave out one of the two filters", f.Actor)
	}
	return q, nil
}

// checkUntil returns a problem if all audit entries before the given time have been archived, because a
// search of the database would then misleadingly find nothing.
func (s *Service) checkUntil(ctx context.Context, until time.Time) error {
	oldest, err := s.AuditAfter(ctx, 0, "", 1)
	if err != nil {
		return err
	}
	hasArchives := len(oldest) > 0 && oldest[0].Seq != 1
	if !hasArchives || oldest[0].At.Before(until) {
		return nil
	}
	return api.Invalid("until", "the entries before %s UTC have been archived; search them with muster audit export",
		oldest[0].At.UTC().Format(time.DateTime))
}

// resolveSubjects returns the audit subjects that a filter selects. A machine's name without a prefix
// such as "node/" stands for every subject that belongs to the machine.
func (s *Service) resolveSubjects(ctx context.Context, f api.AuditFilter) ([]string, error) {
	subject, err := s.resolveSubject(ctx, f.Subject, f.Wait > 0, f.Archived)
	if err != nil {
		return nil, err
	}
	if subject == "" {
		return nil, nil // the filter names no subject
	}
	if !strings.Contains(f.Subject, "/") {
		uuid, err := s.machineOf(ctx, subject)
		if err != nil {
			return nil, err
		}
		if uuid != "" {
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

// resolveSubject returns the audit subject that ref, which is TYPE/NAME or NAME, stands for. An empty
// ref gives an empty subject.
//
// An unknown ref is an error, with two exceptions for the form TYPE/NAME. If the caller waits for new
// entries (waits is set), ref may name a machine or a refused request that has no entry yet. If the
// caller searches the archives (archived is set), ref may be a subject that occurs only there.
func (s *Service) resolveSubject(ctx context.Context, ref string, waits, archived bool) (string, error) {
	subject, err := s.findSubject(ctx, ref)
	if err != nil {
		return "", err
	}
	if subject != "" || ref == "" {
		return subject, nil
	}
	switch subjectType, name, hasType := strings.Cut(ref, "/"); {
	case hasType && waits && mayAppear(subjectType, name):
		return ref, nil
	case hasType && archived:
		newest, err := s.NewestArchive(ctx)
		if err != nil {
			return "", err
		}
		if newest.Last > 0 {
			return ref, nil
		}
	}
	return "", api.Invalid("subject", "nothing is named %.70q, and no audit entry outside the archives is about it; "+
		"use NAME or TYPE/NAME, where TYPE is one of %s", ref, api.JoinList(subjectTypes))
}

// findSubject returns the subject that TYPE/NAME or NAME stands for, or "" if there is none.
func (s *Service) findSubject(ctx context.Context, ref string) (string, error) {
	known, err := s.HasAuditSubject(ctx, ref)
	if err != nil {
		return "", err
	}
	if known || ref == "" {
		return ref, nil
	}

	// Look the name up among the objects of the given type, or else of all types.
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
	// The search for former names covers the whole fleet, so it is not for a caller who is limited to some nodes.
	if len(found) == 0 && db.LimitOf(ctx) == nil {
		if found, err = s.onceNamed(ctx, name, types); err != nil {
			return "", err
		}
	}

	// A node and its machine's registration share their name, which does not make the name ambiguous.
	if slices.ContainsFunc(found, func(subject string) bool { return strings.HasPrefix(subject, "node/") }) {
		found = slices.DeleteFunc(found, func(subject string) bool { return strings.HasPrefix(subject, "registration/") })
	}
	if len(found) > 1 {
		return "", api.Invalid("subject", "%.70q is ambiguous; use one of %s", ref, api.ListSome(found))
	}
	return cmp.Or(found...), nil
}

// mayAppear reports whether an operator can know a subject's name before its first audit entry. That
// holds for the operation of a refused request, a machine's UUID and a MAC address.
func mayAppear(subjectType, name string) bool {
	switch subjectType {
	case "request":
		return true
	case "registration":
		_, err := core.ParseMachineUUID(name)
		return err == nil
	case "boot-record":
		mac, _ := api.ParseMAC(name)
		return mac == name && mac != ""
	}
	return false
}

// subjectIDs returns the IDs of the objects of one type that have the given name, even if they no
// longer exist. typeGiven is set if the user wrote TYPE/NAME, and unset if the caller is trying every
// type in turn. The name may be an abbreviated ID only if typeGiven is set.
func (s *Service) subjectIDs(ctx context.Context, subjectType, name string, typeGiven bool) (ids []string, err error) {
	if subjectType == "boot-record" {
		if mac, err := api.ParseMAC(name); err == nil {
			name = mac
		}
	}
	if name == "" {
		return nil, nil
	}
	// These types are keyed by a machine's UUID, so trying them would make every machine's name ambiguous.
	if !typeGiven && slices.Contains([]string{"power", "condition", "machine-of"}, subjectType) {
		return nil, nil
	}
	known, err := s.HasAuditSubject(ctx, subjectType+"/"+name)
	if err != nil {
		return nil, err
	}
	if known {
		return []string{name}, nil
	}
	switch subjectType {
	case "node":
		nodes, err := s.nodesNamed(ctx, name)
		return mapTo(nodes, func(n api.Node) string { return n.ID }), err
	case "registration", "power", "condition", "machine-of":
		machines, err := s.Store.Registrations(ctx, api.RegistrationFilter{Name: name})
		if err != nil {
			return nil, err
		}
		if len(machines.Items) > 0 {
			return mapTo(machines.Items, func(r api.Registration) string { return r.ServerUUID }), nil
		}
		nodes, err := s.nodesNamed(ctx, name) // a node's record remains after its machine is deleted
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
	if !typeGiven {
		return nil, nil
	}
	return s.expandShortID(ctx, subjectType, name)
}

// shortIDQuery finds the subjects that match the pattern $3. The range from $1 to $2 lets the database
// read only the index entries of one subject type.
var shortIDQuery = db.Define("audit/short-id", `SELECT DISTINCT subject FROM audit WHERE subject > $1 AND subject < $2 AND subject LIKE $3`)

// expandShortID returns the full IDs of the audit subjects of one type that end in the given short ID.
// Listings of audit entries abbreviate an ID to its last digits. Subjects that the caller may not see
// are left out.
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

// nodesNamed returns the live nodes with the given name or, if there are none, the decommissioned
// nodes with that name.
func (s *Service) nodesNamed(ctx context.Context, name string) ([]api.Node, error) {
	page, err := s.nodes.ListNodes(ctx, api.NodeFilter{Name: name, Live: true})
	if err != nil {
		return nil, err
	}
	if len(page.Items) == 0 {
		page, err = s.nodes.ListNodes(ctx, api.NodeFilter{Name: name})
	}
	return page.Items, err
}

var formerNamesQuery = db.Define("audit/former-names", `
SELECT subject, detail FROM audit WHERE action IN ('rename', 'delete') AND seq > 0 AND lower(detail) LIKE $1 ORDER BY seq`)

// onceNamed returns the audit subjects that used to have the given name: nodes that were renamed, and
// deleted machines that had the name as their hostname or serial number. It returns only subjects of
// the listed types.
func (s *Service) onceNamed(ctx context.Context, name string, types []string) (subjects []string, err error) {
	wantsMachines := slices.Contains(types, "node") || slices.Contains(types, "registration")
	if name == "" || !wantsMachines {
		return nil, nil
	}
	err = s.Read(ctx, "searching for a former name", func(r *db.ReadTx) error {
		subjects = nil
		return r.Each(formerNamesQuery, []any{"%" + strings.ToLower(name) + "%"}, func(scan db.Scan) error {
			var subject, detail string
			if err := scan(&subject, &detail); err != nil {
				return err
			}
			var d struct{ From, Hostname, Serial string }
			json.Unmarshal([]byte(detail), &d) // all fields are optional
			subjectType, _, _ := strings.Cut(subject, "/")
			isRenamedNode := subjectType == "node" && strings.EqualFold(d.From, name)
			isDeletedMachine := strings.EqualFold(d.Hostname, name) || strings.EqualFold(d.Serial, name)
			if !isRenamedNode && !isDeletedMachine {
				return nil
			}
			if slices.Contains(types, subjectType) && !slices.Contains(subjects, subject) {
				subjects = append(subjects, subject)
			}
			return nil
		})
	})
	return subjects, err
}

// mapTo returns the result of f for each item, without consecutive duplicates.
func mapTo[T any](all []T, f func(T) string) (ids []string) {
	for _, item := range all {
		ids = append(ids, f(item))
	}
	return slices.Compact(ids)
}

// resolveActor returns the audit actor that ref, which is TYPE:NAME or NAME, stands for. If the caller
// searches the archives, it accepts an unknown TYPE:NAME, which may occur only there.
func (s *Service) resolveActor(ctx context.Context, ref string, archived bool) (string, error) {
	if slices.Contains([]string{"", "system", "anonymous"}, ref) {
		return ref, nil
	}
	types, name := []string{"operator", "key", "node"}, ref
	actorType, rest, _ := strings.Cut(ref, ":")
	hasType := slices.Contains(types, actorType) && rest != "" // a colon alone does not mark a type: SSO operators' names have one
	if hasType {
		types, name = []string{actorType}, rest
	}
	if db.LimitOf(ctx) != nil {
		// A caller who is limited to some nodes may not learn which other actors exist. So only the
		// names of those nodes are looked up, and any other name is accepted unchecked.
		nodes, err := s.nodesNamed(ctx, name)
		switch {
		case err != nil:
			return "", err
		case len(nodes) == 1 && slices.Contains(types, "node"):
			return "node:" + nodes[0].ID, nil
		case hasType:
			return ref, nil
		}
		return "operator:" + ref, nil
	}

	known, err := s.HasAuditActor(ctx, ref)
	if err != nil {
		return "", err
	}
	if known {
		return ref, nil
	}
	var found []string
	for _, t := range types {
		ids, err := s.actorIDs(ctx, t, name)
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
		newest, err := s.NewestArchive(ctx)
		if err != nil {
			return "", err
		}
		if newest.Last > 0 {
			return ref, nil
		}
	}
	operators, err := s.auth.Operators(ctx)
	if err != nil {
		return "", err
	}
	return "", api.Invalid("actor", "the audit log knows no actor %.70q; use system, anonymous, a node, the ID of a key, or an operator: %s",
		ref, api.ListSome(mapTo(operators, func(o api.Operator) string { return o.Name })))
}

// actorIDs returns the IDs of the operators, keys or nodes that have the given name.
func (s *Service) actorIDs(ctx context.Context, actorType, name string) ([]string, error) {
	// Search the audit subjects first. That also finds an actor that has done nothing yet, because it is
	// the subject of the entry that recorded its creation.
	ids, err := s.subjectIDs(ctx, actorType, name, true)
	if err != nil {
		return nil, err
	}
	if len(ids) > 0 {
		return ids, nil
	}
	hasActed, err := s.HasAuditActor(ctx, actorType+":"+name)
	if err != nil {
		return nil, err
	}
	if hasActed {
		return []string{name}, nil
	}
	return nil, nil
}
