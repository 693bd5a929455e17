package resource

import (
	"encoding/json"
	"maps"
	"slices"
)

// OwnPart is the ID of the part that holds a node's own resources.
const OwnPart = "own"

// A Part is what one placement, or the node's own declaration, contributes to a declaration. The
// agent reverts a failed change part by part.
type Part struct {
	ID     string `json:"id"` // placement ID, or OwnPart
	Module string `json:"module,omitempty"`
	// Version is the module's version. For OwnPart, it is the time of the node's own declaration in
	// microseconds, or 0 if an earlier own declaration is back in effect.
	Version int64 `json:"version,omitempty"`
	// Since is the generation that last started the placement. When it changes, the agent retries a
	// change to this part that it had reverted.
	Since int64 `json:"since,omitempty"`
	// Confirm is the part's confirmation period, such as "2m". If it is set, the agent also reverts a
	// change to the part when one of the part's resources fails.
	Confirm string `json:"confirm,omitempty"`
	// Resources lists the part's resources. It is empty for OwnPart, which implicitly has every
	// resource that no other part lists.
	Resources []Ref `json:"resources,omitempty"`
	// Resumable means that the placement may leave the declaration and return with the same ID.
	Resumable bool `json:"resumable,omitempty"`
}

// Contents is a part with its resources, in the order of the declaration.
type Contents struct {
	Part
	All []*Resource
}

// Split returns the parts of d, which may be nil, by ID. The result always has an OwnPart. A resource
// that two placements declare is in both parts. Pool members and former members are in no part.
// The resources in the result point into d.
func (d *Declaration) Split() map[string]*Contents {
	own := &Contents{Part: Part{ID: OwnPart}}
	parts := map[string]*Contents{OwnPart: own}
	if d == nil {
		return parts
	}
	if len(d.Parts) == 0 { // without parts, the whole declaration counts as the node's own
		own.Version, own.Confirm = d.Generation, d.Confirm
	}
	owners := map[Ref][]*Contents{}
	for _, p := range d.Parts {
		if p.ID == OwnPart {
			own.Part = p
			continue
		}
		parts[p.ID] = &Contents{Part: p}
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
// templates use. values is the Values of c's declaration. The hash allows testing guesses of
// secrets, so treat it as a secret.
func (c *Contents) Digest(values map[string]string) string {
	var digests []string
	if c != nil {
		for _, r := range c.All {
			digests = append(digests, digestWithValues(*r, values))
		}
	}
	slices.Sort(digests) // the order of a part's resources can depend on the directories of other parts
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

// Reverting returns a copy of d in which the parts with the given IDs have the content that they had
// in before, which may be nil. The other parts keep their content from d. So do the values of
// grants, the tasks of placements, and resources that a part which is not reverted also declares.
func (d *Declaration) Reverting(before *Declaration, ids []string) *Declaration {
	if before == nil {
		before = &Declaration{}
	}
	oldParts, newParts := before.Split(), d.Split()
	out := *d
	out.Values = maps.Clone(d.Values)
	out.Parts = revertEntries(d.Parts, before.Parts, ids, func(p Part) string { return p.ID })

	// Find out which parts declare each resource.
	inKeptPart := map[Ref]bool{}       // in d, a part that is not reverted declares the resource
	revertedPartOf := map[Ref]string{} // in d, the reverted part with this ID declares the resource
	isRestored := map[Ref]bool{}       // the resource gets the content that it had in before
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

	// A resource that a reverted part has taken over from another part is restored too, instead of
	// being removed. An exclusive workload is not, because another node may be running it by now.
	for i := range before.Resources {
		ref := before.Resources[i].Ref()
		wasTakenOver := revertedPartOf[ref] != "" && !isRestored[ref] && !inKeptPart[ref]
		if wasTakenOver && !before.Resources[i].Exclusive {
			isRestored[ref] = true
			out.addToPart(newParts[revertedPartOf[ref]].Part, ref)
		}
	}
	out.Resources = out.mergeResources(before, func(ref Ref) (drop, restore bool) {
		if inKeptPart[ref] {
			return false, false
		}
		return revertedPartOf[ref] != "", isRestored[ref]
	})

	// Revert the lists that have an entry for each placement. An ID that names no part belongs to one
	// of the node's own health checks, whose IDs the operator chooses.
	partOf := func(id string) string {
		if oldParts[id] == nil && newParts[id] == nil {
			return OwnPart
		}
		return id
	}
	out.Checks = revertEntries(d.Checks, before.Checks, ids, func(c Check) string { return partOf(c.ID) })
	out.Workloads = revertEntries(d.Workloads, before.Workloads, ids, func(w Workload) string { return partOf(w.ID) })
	out.ClockChecks = revertEntries(d.ClockChecks, before.ClockChecks, ids, partOf)
	out.Exclusive = revertEntries(d.Exclusive, before.Exclusive, ids, partOf)
	out.Commands = revertEntries(d.Commands, before.Commands, ids, func(c PlacementCommands) string { return c.ID })
	for i := range out.Commands { // tasks are the planner's current requests, so they always come from d
		c := &out.Commands[i]
		c.Tasks = nil
		if at := slices.IndexFunc(d.Commands, func(o PlacementCommands) bool { return o.ID == c.ID }); at >= 0 {
			c.Tasks = d.Commands[at].Tasks
		}
	}
	return &out
}

// revertEntries returns the entries of newer whose part is not reverted, followed by the entries of
// older whose part is reverted. partOf returns the ID of an entry's part.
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
		return // it implicitly has every resource that no other part lists
	}
	at := slices.IndexFunc(d.Parts, func(o Part) bool { return o.ID == p.ID })
	if at < 0 {
		p.Resources = nil
		at = len(d.Parts)
		d.Parts = append(d.Parts, p)
	}
	d.Parts[at].Resources = append(slices.Clip(d.Parts[at].Resources), ref)
}

// mergeResources merges the resources of d and before. For each Ref, decide says whether to drop the
// resource of d, and whether to restore the resource of before in its place. Resources from the
// same declaration keep their order. The values that restored templates need are added to d.
func (d *Declaration) mergeResources(before *Declaration, decide func(Ref) (drop, restore bool)) []Resource {
	all := []Resource{}
	next := 0 // the index of the first resource of before that has not been considered yet
	restoreUpTo := func(end int) {
		for ; next < end; next++ {
			if _, restore := decide(before.Resources[next].Ref()); restore {
				all = append(all, d.withValuesOf(before, before.Resources[next]))
			}
		}
	}
	indexAfter := make(map[Ref]int, len(before.Resources))
	for i := range before.Resources {
		indexAfter[before.Resources[i].Ref()] = i + 1
	}
	for i := range d.Resources {
		ref := d.Resources[i].Ref()
		if drop, restore := decide(ref); restore {
			restoreUpTo(indexAfter[ref]) // earlier resources come too, because this one may depend on them
		} else if !drop {
			all = append(all, d.Resources[i])
		}
	}
	restoreUpTo(len(before.Resources))
	return all
}

// withValuesOf prepares r, a resource of before, for use in d. It copies the values that r's template
// uses from before to d. If d has a different value of the same name, the old value gets the suffix
// ".old", also in the returned resource's template. The values of grants are not copied, because d
// may have revoked those credentials.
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
	Generation int64  `json:"generation"` // the newest declaration when the change was reverted
	Reason     string `json:"reason"`
	// Retrying means that the agent does not know yet whether this change caused the failure. Such
	// changes are tried again, one at a time.
	Retrying bool `json:"retrying,omitempty"`
	// Requested means that the agent asks the planner for the next attempt. That attempt would
	// restart a running placement, which only the planner may do, within the disruption budget.
	Requested bool `json:"requested,omitempty"`
}

// IsStanding reports whether the revert stays until somebody asks for another attempt.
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
