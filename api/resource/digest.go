package resource

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
)

// Digests returns hashes by which two declarations can be compared. The keys are the Ref of each
// resource, "value:NAME" for each value, and "evacuation:NAME" for each placement that is
// evacuating. Anyone who sees the hashes can check a guess of a secret in d against them, so the
// hashes must be kept secret too.
func (d Declaration) Digests() map[string]string {
	all := make(map[string]string, len(d.Resources)+len(d.Values))
	for i := range d.Resources {
		text, _ := json.Marshal(d.Resources[i]) // cannot fail, because d was decoded from JSON
		digest := Hash(string(text))
		if d.Resources[i].IsWorkload() && !d.Resources[i].KeepsRunning() {
			digest = stoppedPrefix + digest
		}
		all[string(d.Resources[i].Ref())] = digest
	}
	// After the control plane's database is restored from a backup, a node may still be evacuating a
	// placement although the database has no record of that. The evacuation must show up as a
	// difference between the declarations, or nothing would ever cancel it.
	for _, c := range d.Commands {
		if slices.ContainsFunc(c.Tasks, func(t Task) bool { return t.Kind == TaskEvacuate }) {
			all["evacuation:"+c.Name] = Hash(c.ID)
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

// CompareDigests compares two results of Digests. It returns the keys that only from has, the keys
// whose hashes differ, and the keys that only to has. Each list is sorted.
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
