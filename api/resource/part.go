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
	// Version is the module's version. For OwnPart it is the time of the declaration in
	// microseconds, or 0 for an earlier one that is back in effect.
	Version int64 `json:"version,omitempty"`
	// Since is the generation that last started the placement. A new one retries a reverted change.
	Since   int64  `json:"since,omitempty"`
	Confirm string `json:"confirm,omitempty"` // if set, a failure of the part's resources reverts it
	// Resources is empty for OwnPart, which has all that no other part lists.
	Resources []Ref `json:"resources,omitempty"`
	// Resumable means that the placement may leave the declaration and return with the same ID.
	Resumable bool `json:"resumable,omitempty"`
}

// Contents is a part with its resources, in the order of the declaration.
type Contents struct {
	Part
	All []*Resource
}

// Split returns the parts of d, which may be nil, by ID. There always is an OwnPart. A resource
// that two placements declare is in both, and the membership of the pool is in none.
func (d *Declaration) Split() map[string]*Contents {
	own := &Contents{Part: Part{ID: OwnPart}}
	parts := map[string]*Contents{OwnPart: own}
	if d == nil {
		return parts
	}
	if len(d.Parts) == 0 {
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
		of := owners[r.Ref()]
		if len(of) == 0 && !r.IsPoolMembership() {
			own.All = append(own.All, r)
		}
		for _, c := range of {
			c.All = append(c.All, r)
		}
	}
	return parts
}

// Has reports whether c, which may be nil, has a resource that matches.
func (c *Contents) Has(match func(*Resource) bool) bool {
	return c != nil && slices.ContainsFunc(c.All, match)
}

// Digest identifies what a revert of c, which may be nil, can undo. values are those of its
// declaration. Secrets can be guessed from it.
func (c *Contents) Digest(values map[string]string) string {
	var digests []string
	for i := 0; c != nil && i < len(c.All); i++ {
		r := *c.All[i]
		var filled []string
		if r.File != nil && r.File.Template != "" { // a revert may have renamed its variables
			_ = eachTag(r.File.Template, func(text string) { filled = append(filled, text) }, func(name string) error {
				if value, found := values[name]; found {
					name = "=" + value
				}
				filled = append(filled, name)
				return nil
			})
			r.File = new(*r.File)
			r.File.Template = ""
		}
		text, _ := json.Marshal([]any{r, filled}) // a declaration was decoded from JSON
		digests = append(digests, Hash(string(text)))
	}
	slices.Sort(digests) // another part's directories can change the order
	text, _ := json.Marshal(digests)
	return Hash(string(text))
}

// Reverting returns d with the parts of the given IDs as they are in before, which may be nil. The
// rest stays as it is in d, and so do grants, tasks, and resources that another part also declares.
func (d *Declaration) Reverting(before *Declaration, ids []string) *Declaration {
	if before == nil {
		before = &Declaration{}
	}
	was, is := before.Split(), d.Split()
	out := *d
	out.Values, out.Parts = maps.Clone(d.Values), nil
	kept, undone, returning := map[Ref]bool{}, map[Ref]string{}, map[Ref]bool{}
	for id, c := range is {
		for _, r := range c.All {
			if !slices.Contains(ids, id) {
				kept[r.Ref()] = true
			} else {
				undone[r.Ref()] = max(undone[r.Ref()], id)
			}
		}
	}
	for _, id := range ids {
		for i := 0; was[id] != nil && i < len(was[id].All); i++ {
			returning[was[id].All[i].Ref()] = true
		}
	}
	out.Parts = revertEntries(d.Parts, before.Parts, ids, func(p Part) string { return p.ID })
	for i := range before.Resources { // what an undone part took over from another goes back too
		ref := before.Resources[i].Ref()
		if id := undone[ref]; id != "" && !returning[ref] && !kept[ref] && !before.Resources[i].Exclusive {
			returning[ref] = true
			out.addToPart(is[id].Part, ref)
		}
	}
	out.Resources = out.mergeResources(before, func(ref Ref) (drop, restore bool) {
		return undone[ref] != "" && !kept[ref], returning[ref] && !kept[ref]
	})

	partOf := func(id string) string { // the node's own checks have IDs that its operator chose
		if was[id] == nil && is[id] == nil {
			return OwnPart
		}
		return id
	}
	out.Checks = revertEntries(d.Checks, before.Checks, ids, func(c Check) string { return partOf(c.ID) })
	out.Workloads = revertEntries(d.Workloads, before.Workloads, ids, func(w Workload) string { return partOf(w.ID) })
	out.ClockChecks = revertEntries(d.ClockChecks, before.ClockChecks, ids, partOf)
	out.Exclusive = revertEntries(d.Exclusive, before.Exclusive, ids, partOf)
	out.Commands = revertEntries(d.Commands, before.Commands, ids, func(c PlacementCommands) string { return c.ID })
	for i := range out.Commands {
		c := &out.Commands[i]
		c.Tasks = nil
		if at := slices.IndexFunc(d.Commands, func(o PlacementCommands) bool { return o.ID == c.ID }); at >= 0 {
			c.Tasks = d.Commands[at].Tasks
		}
	}
	return &out
}

// revertEntries returns the entries of newer that belong to no reverted part, followed by those of
// older that do.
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
		return
	}
	at := slices.IndexFunc(d.Parts, func(o Part) bool { return o.ID == p.ID })
	if at < 0 {
		p.Resources = nil
		at, d.Parts = len(d.Parts), append(d.Parts, p)
	}
	d.Parts[at].Resources = append(slices.Clip(d.Parts[at].Resources), ref)
}

// mergeResources returns the resources of d that are not to be dropped, and those of before that are
// to be restored. Each list keeps its order. It adds the values that the latter need to d.
func (d *Declaration) mergeResources(before *Declaration, fate func(Ref) (drop, restore bool)) []Resource {
	all, next := []Resource{}, 0
	restoreUpTo := func(end int) {
		for ; next < end; next++ {
			if _, restore := fate(before.Resources[next].Ref()); restore {
				all = append(all, d.withValuesOf(before, before.Resources[next]))
			}
		}
	}
	position := make(map[Ref]int, len(before.Resources))
	for i := range before.Resources {
		position[before.Resources[i].Ref()] = i + 1
	}
	for i := range d.Resources {
		ref := d.Resources[i].Ref()
		if drop, restore := fate(ref); restore {
			restoreUpTo(position[ref])
		} else if !drop {
			all = append(all, d.Resources[i])
		}
	}
	restoreUpTo(len(before.Resources))
	return all
}

// withValuesOf returns r, a resource of before, and adds the values of its template to d. One that
// has changed gets another name. Grants are left as they are in d, which may have revoked them.
func (d *Declaration) withValuesOf(before *Declaration, r Resource) Resource {
	if r.File == nil || r.File.Template == "" {
		return r
	}
	renamed := map[string]string{}
	_ = eachTag(r.File.Template, func(string) {}, func(name string) error { // the template was validated
		value, found := before.Values[name]
		if !found || isGrantValue(name) {
			return nil
		}
		to := name
		for other, taken := d.Values[to]; taken && other != value; other, taken = d.Values[to] {
			to += ".old"
			renamed[name] = to
		}
		if d.Values == nil {
			d.Values = map[string]string{}
		}
		d.Values[to] = value
		return nil
	})
	r.File = new(*r.File)
	r.File.Template = renameVariables(r.File.Template, renamed)
	return r
}

// A Revert is a part that the agent keeps as it was before its last change.
type Revert struct {
	Part       string `json:"part"`
	Module     string `json:"module,omitempty"`
	Generation int64  `json:"generation"` // the declaration in which it was reverted
	Reason     string `json:"reason"`
	// Retrying means that the agent does not know yet whether this change is to blame. Such changes
	// are tried again, one at a time.
	Retrying bool `json:"retrying,omitempty"`
	// Requested means that another attempt is due and restarts a running placement, so
	// the planner begins it, within the disruption budget.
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
