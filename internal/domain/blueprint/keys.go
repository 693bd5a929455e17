package blueprint

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A revoked SSH key must leave a placement that cannot get the change yet, and must not return with a rollback.
// Removing only that key would lock out a user whose key was replaced. So a user who loses a key gets all the keys
// that the change declares for that user, in the same declaration. Any other key waits for the rollout.

// A KeyChange describes which SSH keys the users of a placement should have by now.
type KeyChange struct {
	Current *module.Module     // the version that the placement runs
	Wanted  *module.Module     // the version whose keys it should have, which may be the same
	Undone  *api.UndoneVersion // may be nil
	// Due has the new labels and values that must not wait for their rollout to reach the placement.
	Due map[string]string
	// Variable returns a label or value of the node, or "" if the node has none.
	Variable func(name string) string
}

// Apply returns the new value of p.Keys. That is p.Keys itself if nothing changes.
func (c KeyChange) Apply(p *api.BlueprintPlacement) *api.ReplacedKeys {
	granted := fillKeys(declaredKeys(c.Current), func(name string) string { return p.Inputs[name] })
	if len(granted) == 0 {
		return nil
	}
	next := &api.ReplacedKeys{Users: map[string][]string{}, Inputs: map[string]string{}}
	wanted, version := c.wantedKeys(func(name string) string {
		pinned, isPinned := p.Inputs[name]
		if !isPinned {
			return c.Variable(name)
		}
		value := c.inputForKeys(p, name)
		if value != pinned {
			next.Inputs[name] = value
		}
		return value
	})
	next.Version = max(version, p.Version)
	// The keys of a newer version stay until a version that is at least as new takes one of them away.
	if old := p.Keys; old != nil && old.Version > p.Version {
		if old.Version > version {
			return old
		}
		maps.Copy(next.Users, old.Users)
		maps.Copy(granted, old.Users)
	}
	replaced := replacements(granted, wanted)
	for _, key := range c.returningKeys() {
		delete(replaced, key.User)
	}
	maps.Copy(next.Users, replaced)
	switch {
	case len(next.Users) == 0:
		return nil
	case p.Keys != nil && maps.EqualFunc(next.Users, p.Keys.Users, slices.Equal) && maps.Equal(next.Inputs, p.Keys.Inputs):
		return p.Keys
	}
	return next
}

// inputForKeys returns the value that the keys of p should have for the named label or value, which is one of
// p.Inputs. Keys that are ahead of a change stay so while it is under way, or the key that it revoked would return.
func (c KeyChange) inputForKeys(p *api.BlueprintPlacement, name string) string {
	if value, isDue := c.Due[name]; isDue {
		return value
	}
	isUnderWay := slices.ContainsFunc(p.Changes, func(change api.InputChange) bool {
		return change.Name == name && change.To != p.Inputs[name]
	})
	if isUnderWay && p.Keys != nil {
		if value, isAhead := p.Keys.Inputs[name]; isAhead {
			return value
		}
	}
	return p.Inputs[name]
}

// wantedKeys returns the keys that each user should have, and the newest version that has decided about them.
// It retraces the module's way back: at each step, only a user who would regain a key keeps those from before the step.
func (c KeyChange) wantedKeys(variable func(name string) string) (wanted map[string][]string, version int64) {
	var steps []api.DeclaredKeys
	if c.Undone != nil {
		isNotNewer := func(keys api.DeclaredKeys) bool { return keys.Version <= c.Wanted.Version }
		steps = slices.DeleteFunc(slices.Clone(c.Undone.Keys), isNotNewer)
	}
	steps = append(steps, declaredKeys(c.Wanted))
	wanted = fillKeys(steps[0], variable)
	for _, step := range steps[1:] {
		older := fillKeys(step, variable)
		maps.Copy(older, replacements(older, wanted))
		wanted = older
	}
	return wanted, steps[0].Version
}

// returningKeys returns the keys that an undone version has revoked from the current one, and that the wanted version,
// which is newer than both, declares again. An agent of 0.1.0 withholds these until the placement has that version.
// Their users must keep the keys that they have until then, or they would have none.
func (c KeyChange) returningKeys() []resource.Revocation {
	if c.Undone == nil || c.Wanted.Version <= c.Undone.Version {
		return nil
	}
	return c.Undone.Revocations(c.Current.Version, Keys(c.Wanted))
}

// replacements returns the wanted keys of each user who has a granted key that is not wanted.
func replacements(granted, wanted map[string][]string) map[string][]string {
	replaced := map[string][]string{}
	for user, lines := range granted {
		if resource.LosesKey(lines, wanted[user]) {
			replaced[user] = append([]string{}, wanted[user]...)
		}
	}
	return replaced
}

// declaredKeys returns the SSH keys that module version m declares.
func declaredKeys(m *module.Module) api.DeclaredKeys {
	keys := api.DeclaredKeys{Version: m.Version, Users: map[string][]string{}, Values: map[string]string{}}
	for i := range m.Resources {
		u := m.Resources[i].User
		if u == nil || m.Resources[i].Absent || len(u.SSHKeys) == 0 {
			continue
		}
		keys.Users[u.Name] = u.SSHKeys
		for name, value := range m.Values {
			usesValue := func(text string) bool { return strings.Contains(text, module.ValuePrefix+name) }
			if usesValue(u.Name) || slices.ContainsFunc(u.SSHKeys, usesValue) {
				keys.Values[name] = value
			}
		}
	}
	return keys
}

// fillKeys returns the keys by user, with the labels and values of a node filled in. It leaves the other variables to
// the renderer. nodeVariable returns a label or value of the node, or "" if the node has none.
func fillKeys(keys api.DeclaredKeys, nodeVariable func(name string) string) map[string][]string {
	return fillUsers(keys.Users, func(name string) (string, bool) {
		if !module.IsNodeVariable(name) {
			return "{{ " + name + " }}", true
		}
		if value := nodeVariable(name); value != "" {
			return value, true
		}
		value, found := keys.Values[strings.TrimPrefix(name, module.ValuePrefix)]
		return value, found
	})
}

// fillUsers fills in the templates of users' names and keys. It leaves out a line that it cannot fill in, because a
// faulty new key must not hold up the revocation of an old one.
func fillUsers(users map[string][]string, value module.Value) map[string][]string {
	filled := map[string][]string{}
	for _, template := range slices.Sorted(maps.Keys(users)) {
		name, err := module.FillText(template, value)
		if err != nil {
			continue
		}
		filled[name] = []string{}
		for _, line := range users[template] {
			if key, err := module.FillText(line, value); err == nil {
				filled[name] = append(filled[name], key)
			}
		}
	}
	return filled
}

// replaceKeys gives the users in d the keys that the placements on node n list in Keys. A user that several
// placements declare keeps its keys until all of them have replaced those.
func (r *Renderer) replaceKeys(d *resource.Declaration, n *api.BlueprintNode, placements []*api.BlueprintPlacement) {
	byPlacement := map[string]map[string][]string{}
	for _, p := range placements {
		if p.Keys != nil {
			byPlacement[p.ID] = fillUsers(p.Keys.Users, r.templateValues(n, p))
		}
	}
	if len(byPlacement) == 0 {
		return
	}
	for i := range d.Resources {
		u := d.Resources[i].User
		if u == nil {
			continue
		}
		keys, isReplaced := []string{}, true
		for _, part := range d.Parts {
			if !slices.Contains(part.Resources, d.Resources[i].Ref()) {
				continue
			}
			lines, found := byPlacement[part.ID][u.Name]
			isReplaced = isReplaced && found
			for _, line := range lines {
				if resource.IsAuthorizedKey(strings.TrimSpace(line)) && !resource.HasKey(keys, line) {
					keys = append(keys, line)
				}
			}
		}
		if isReplaced {
			u.SSHKeys = keys // u is a copy that module.Fill has made
		}
	}
}
