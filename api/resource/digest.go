package resource

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
)

// Digests returns hashes by which two declarations can be compared. The keys are the Ref of each
// resource, "value:NAME" for each value, and "evacuation:NAME" for each placement that is
// evacuating. The hashes allow testing guesses of secrets, so treat them as secrets.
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
	// Evacuations are included so that a comparison finds one that a restored database no longer
	// knows about. Nothing would ever cancel it otherwise.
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
