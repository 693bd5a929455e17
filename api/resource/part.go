package resource

import (
	"encoding/json"
	"maps"
	"slices"
)

// OwnPart is the ID of the Part that holds the resources declared directly on a node, not by a module.
const OwnPart = "own"

// A Part is the share of a node's declaration that comes from one placement. One further part,
// OwnPart, holds the resources declared directly on the node. After a failed change, the agent can
// revert each part separately.
type Part struct {
	ID     string `json:"id"` // placement ID, or OwnPart
	Module string `json:"module,omitempty"`
	// Version is the module's version. For OwnPart, it is the time, in microseconds, at which the
	// resources were declared directly on the node, or 0 if an earlier set of those resources is
	// back in effect.
	Version int64 `json:"version,omitempty"`
	// Since is the generation of the declaration that last started the placement. If the agent has
	// reverted a change to this part, a new value of Since makes it try the change again.
	Since int64 `json:"since,omitempty"`
	// Confirm is a duration such as "2m". If it is set, the agent reverts a change to the part when
	// it cannot reach the control plane within that time, or when one of the part's resources fails.
	Confirm string `json:"confirm,omitempty"`
	// Resources lists the part's resources. It is empty for OwnPart, which implicitly has every
	// resource that no other part lists.
	Resources []Ref `json:"resources,omitempty"`
	// Resumable means that the placement may leave the declaration and return with the same ID.
	Resumable bool `json:"resumable,omitempty"`
	// Moving means that the placement has the resources of a live hand-over to another node.
	Moving bool `json:"moving,omitempty"`
}

// Contents is a Part together with its resources, which All lists in the order of the declaration.
type Contents struct {
	Part
	All    []*Resource
	Access AccessVersion
}

// Split returns the parts of d, which may be nil, by ID. The result always has an OwnPart. A resource
// that two placements declare is in both parts. Resources that describe a disk's membership in the
// node's pool (PoolMember and FormerMember) are in no part.
// The resources in the result point into d.
func (d *Declaration) Split() map[string]*Contents {
	own := &Contents{Part: Part{ID: OwnPart}}
	parts := map[string]*Contents{OwnPart: own}
	if d == nil {
		return parts
	}
	if len(d.Parts) == 0 { // without parts, every resource belongs to OwnPart
		own.Version, own.Confirm = d.Generation, d.Confirm
	}
	owners := map[Ref][]*Contents{}
	for _, p := range d.Parts {
		if p.ID == OwnPart {
			own.Part = p
			continue
		}
		parts[p.ID] = &Contents{Part: p, Access: d.AccessVersions[p.ID]}
		for _, ref := range p.Resources {
			owners[ref] = append(owners[ref], parts[p.ID])
		}
	}
	for i := range d.Resources {
		r := &d.Resources[i]
		listedBy := owners[r.Ref()]
		if len(listedBy) == 0 && !r.IsPoolMembership() {
			own.All = append(own.All, r)
		}
		for _, c := range listedBy {
			c.All = append(c.All, r)
		}
	}
	return parts
}

// Has reports whether c, which may be nil, has a resource that matches.
func (c *Contents) Has(match func(*Resource) bool) bool {
	return c != nil && slices.ContainsFunc(c.All, match)
}

// Digest returns a hash of the resources of c, which may be nil, and of the values that their
// templates use. values is the Values of c's declaration. Anyone who sees the hash can check a guess
// of a secret against it, so treat it as a secret.
func (c *Contents) Digest(values map[string]string) string {
	var digests []string
	if c != nil {
		for _, r := range c.All {
			digests = append(digests, digestWithValues(*r, values))
		}
	}
	// The hash must not depend on the order of the resources, because a directory that another part
	// declares can change that order.
	slices.Sort(digests)
	text, _ := json.Marshal(digests)
	return Hash(string(text))
}

// digestWithValues returns a hash of r. In a file's template, it hashes the values of variables
// instead of their names, because a revert can rename a variable without changing the file.
func digestWithValues(r Resource, values map[string]string) string {
	var pieces []string
	if r.File != nil && r.File.Template != "" {
		onText := func(text string) { pieces = append(pieces, text) }
		_ = eachTag(r.File.Template, onText, func(name string) error { // the template was validated
			if value, found := values[name]; found {
				name = "=" + value
			}
			pieces = append(pieces, name)
			return nil
		})
		r.File = new(*r.File)
		r.File.Template = ""
	}
	text, _ := json.Marshal([]any{r, pieces}) // cannot fail, because the declaration was decoded from JSON
	return Hash(string(text))
}

// Reverting returns a copy of d in which the parts with the given IDs have the content that they had in
// an earlier declaration, earlierDecl, which may be nil. The other parts keep their content from d.
// Three things come from d even in a reverted part: credentials (the variables grant_PROVIDER_PART), the
// placement's tasks, and resources that an unreverted part also declares.
func (d *Declaration) Reverting(earlierDecl *Declaration, ids []string) *Declaration {
	if earlierDecl == nil {
		earlierDecl = &Declaration{}
	}
	oldParts, newParts := earlierDecl.Split(), d.Split()
	out := *d
	out.Values = maps.Clone(d.Values)
	out.Parts = revertEntries(d.Parts, earlierDecl.Parts, ids, func(p Part) string { return p.ID })

	// Find out which parts declare each resource.
	inKeptPart := map[Ref]bool{}       // in d, a part that is not reverted declares the resource
	revertedPartOf := map[Ref]string{} // in d, the reverted part with this ID declares the resource
	isRestored := map[Ref]bool{}       // the resource gets its content from the earlier declaration
	for id, part := range newParts {
		for _, r := range part.All {
			if slices.Contains(ids, id) {
				revertedPartOf[r.Ref()] = max(revertedPartOf[r.Ref()], id) // max makes the choice deterministic
			} else {
				inKeptPart[r.Ref()] = true
			}
		}
	}
	for _, id := range ids {
		if part := oldParts[id]; part != nil {
			for _, r := range part.All {
				isRestored[r.Ref()] = true
			}
		}
	}

	// A reverted part may declare a resource that earlier belonged to another part. That resource gets
	// its earlier content too, instead of being removed. A workload marked Exclusive is still removed,
	// because another node may be running it by now.
	for i := range earlierDecl.Resources {
		ref := earlierDecl.Resources[i].Ref()
		wasTakenOver := revertedPartOf[ref] != "" && !isRestored[ref] && !inKeptPart[ref]
		if wasTakenOver && !earlierDecl.Resources[i].Exclusive {
			isRestored[ref] = true
			out.addToPart(newParts[revertedPartOf[ref]].Part, ref)
		}
	}
	out.Resources = out.mergeResources(earlierDecl, func(ref Ref) (drop, restore bool) {
		if inKeptPart[ref] {
			return false, false
		}
		return revertedPartOf[ref] != "", isRestored[ref]
	})

	// Revert the lists that have an entry for each placement. An ID that names no part belongs to one
	// of the health checks declared directly on the node, whose IDs the operator chooses.
	partOf := func(id string) string {
		if oldParts[id] == nil && newParts[id] == nil {
			return OwnPart
		}
		return id
	}
	out.Checks = revertEntries(d.Checks, earlierDecl.Checks, ids, func(c Check) string { return partOf(c.ID) })
	out.Workloads = revertEntries(d.Workloads, earlierDecl.Workloads, ids, func(w Workload) string { return partOf(w.ID) })
	out.ClockChecks = revertEntries(d.ClockChecks, earlierDecl.ClockChecks, ids, partOf)
	out.Stateful = revertEntries(d.Stateful, earlierDecl.Stateful, ids, partOf)
	out.Exclusive = revertEntries(d.Exclusive, earlierDecl.Exclusive, ids, partOf)
	out.Unasked = revertEntries(d.Unasked, earlierDecl.Unasked, ids, partOf)
	out.Commands = revertEntries(d.Commands, earlierDecl.Commands, ids, func(c PlacementCommands) string { return c.ID })
	for i := range out.Commands { // tasks are the planner's current requests, so they always come from d
		c := &out.Commands[i]
		c.Tasks = nil
		if at := slices.IndexFunc(d.Commands, func(o PlacementCommands) bool { return o.ID == c.ID }); at >= 0 {
			c.Tasks = d.Commands[at].Tasks
		}
	}
	return &out
}

// revertEntries merges two versions of a list whose entries each belong to a Part. It returns the
// newer list's entries for the parts that are not reverted, followed by the older list's entries
// for the reverted parts, which are given by ID. partOf returns the ID of an entry's part.
func revertEntries[T any](newer, older []T, reverted []string, partOf func(T) string) (all []T) {
	for _, e := range newer {
		if !slices.Contains(reverted, partOf(e)) {
			all = append(all, e)
		}
	}
	for _, e := range older {
		if slices.Contains(reverted, partOf(e)) {
			all = append(all, e)
		}
	}
	return all
}

// addToPart lists a resource in the part of d that has p's ID, and adds that part if necessary.
func (d *Declaration) addToPart(p Part, ref Ref) {
	if p.ID == OwnPart {
		return // OwnPart implicitly has every resource that no other part lists
	}
	at := slices.IndexFunc(d.Parts, func(o Part) bool { return o.ID == p.ID })
	if at < 0 {
		p.Resources = nil
		at = len(d.Parts)
		d.Parts = append(d.Parts, p)
	}
	d.Parts[at].Resources = append(slices.Clip(d.Parts[at].Resources), ref)
}

// mergeResources merges the resources of d with those of an earlier declaration, earlierDecl. For each
// Ref, decide says whether to drop d's resource, and whether to restore the earlier resource in its
// place. Resources from the same declaration keep their order. The values that the templates of restored
// files need are added to d.Values.
func (d *Declaration) mergeResources(earlierDecl *Declaration, decide func(Ref) (drop, restore bool)) []Resource {
	all := []Resource{}
	next := 0 // the first index of earlierDecl.Resources that has not been considered yet
	restoreUpTo := func(end int) {
		for ; next < end; next++ {
			if _, restore := decide(earlierDecl.Resources[next].Ref()); restore {
				all = append(all, d.withValuesOf(earlierDecl, earlierDecl.Resources[next]))
			}
		}
	}
	indexAfter := make(map[Ref]int, len(earlierDecl.Resources))
	for i := range earlierDecl.Resources {
		indexAfter[earlierDecl.Resources[i].Ref()] = i + 1
	}
	for i := range d.Resources {
		ref := d.Resources[i].Ref()
		if drop, restore := decide(ref); restore {
			// Also restore the resources that preceded this one, because it may depend on them.
			restoreUpTo(indexAfter[ref])
		} else if !drop {
			all = append(all, d.Resources[i])
		}
	}
	restoreUpTo(len(earlierDecl.Resources))
	return all
}

// withValuesOf prepares r, a resource of an earlier declaration, for use in d. It copies the values
// that r's template uses from before.Values to d.Values. If d has a different value of the same
// name, the copy's name gets the suffix ".old", also in the returned resource's template. Credentials
// (the variables grant_PROVIDER_PART) are not copied, because they may have been revoked since.
func (d *Declaration) withValuesOf(before *Declaration, r Resource) Resource {
	if r.File == nil || r.File.Template == "" {
		return r
	}
	renamed := map[string]string{}
	eachVariable(r.File.Template, func(name string) {
		value, found := before.Values[name]
		if !found || isGrantValue(name) {
			return
		}
		hasOtherValue := func(name string) bool {
			other, found := d.Values[name]
			return found && other != value
		}
		newName := name
		for hasOtherValue(newName) {
			newName += ".old"
			renamed[name] = newName
		}
		if d.Values == nil {
			d.Values = map[string]string{}
		}
		d.Values[newName] = value
	})
	r.File = new(*r.File)
	r.File.Template = renameVariables(r.File.Template, renamed)
	return r
}

// A Revert reports that the agent has undone the last change to a part, and keeps the part's
// earlier content in effect.
type Revert struct {
	Part       string `json:"part"`
	Module     string `json:"module,omitempty"`
	Generation int64  `json:"generation"` // of the node's newest declaration at the time of the revert
	Reason     string `json:"reason"`
	// Retrying means that the agent does not know yet whether this change caused the failure. It
	// tries the suspected changes again, one at a time.
	Retrying bool `json:"retrying,omitempty"`
	// Requested means that the agent asks the planner for the next attempt. That attempt would
	// restart a running placement, which only the planner may do, within the disruption budget.
	Requested bool `json:"requested,omitempty"`
}

// IsStanding reports whether the agent has no further attempt at the reverted change under way, so
// that the part's earlier content stays in effect until somebody asks for another attempt.
func (r Revert) IsStanding() bool { return !r.Retrying && !r.Requested }

// String says what was reverted and why.
func (r Revert) String() string {
	what := "the change to module " + r.Module
	if r.Part == OwnPart {
		what = "the change to its own resources"
	}
	if !r.IsStanding() {
		return "reverted " + what + " and will try it again: " + r.Reason
	}
	return "reverted " + what + ": " + r.Reason
}

// RevertOf returns the revert of a part, or nil if the part is in effect as declared.
func (r *Report) RevertOf(part string) *Revert {
	if i := slices.IndexFunc(r.Reverts, func(x Revert) bool { return x.Part == part }); i >= 0 {
		return &r.Reverts[i]
	}
	return nil
}
