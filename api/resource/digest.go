package resource

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
)

// Digests returns a hash of each resource, by Ref, and of each value, by value:NAME, and a key
// evacuation:NAME for each placement that is evacuating. Secrets can be guessed from these hashes,
// so treat them as secrets.
func (d Declaration) Digests() map[string]string {
	all := make(map[string]string, len(d.Resources)+len(d.Values))
	for i := range d.Resources {
		text, _ := json.Marshal(d.Resources[i]) // a declaration was decoded from JSON
		digest := Hash(string(text))
		if d.Resources[i].IsWorkload() && !d.Resources[i].KeepsRunning() {
			digest = stoppedPrefix + digest
		}
		all[string(d.Resources[i].Ref())] = digest
	}
	for _, c := range d.Commands {
		if slices.ContainsFunc(c.Tasks, func(t Task) bool { return t.Kind == TaskEvacuate }) {
			all["evacuation:"+c.Name] = Hash(c.ID) // an evacuation that the database has lost would never be undone
		}
	}
	for name, value := range d.Values {
		all["value:"+name] = Hash(value)
	}
	return all
}

// stoppedPrefix marks the digest of a workload that is not declared as running.
const stoppedPrefix = "stopped "

// RunningWorkloads returns the sorted workloads that a result of Digests declares as running.
func RunningWorkloads(digests map[string]string) (refs []Ref) {
	for key, digest := range digests {
		if Ref(key).RunsProgram() && !strings.HasPrefix(digest, stoppedPrefix) {
			refs = append(refs, Ref(key))
		}
	}
	slices.Sort(refs)
	return refs
}

// CompareDigests returns the sorted keys that going from one result of Digests to another
// removes, changes and adds.
func CompareDigests(from, to map[string]string) (remove, change, add []string) {
	for _, key := range slices.Sorted(maps.Keys(from)) {
		if digest, kept := to[key]; !kept {
			remove = append(remove, key)
		} else if digest != from[key] {
			change = append(change, key)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(to)) {
		if _, had := from[key]; !had {
			add = append(add, key)
		}
	}
	return remove, change, add
}
