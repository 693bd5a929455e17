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

// DeclaredData is data that a declaration keeps on its node.
type DeclaredData struct {
	Module string `json:"module,omitempty"` // empty if the data is declared directly on the node
	Guest  string `json:"guest,omitempty"`  // the virtual machine of the placement, if it has one
	// Type and Name are those of a Store, except that a disk is named by its identity. The type is "replica"
	// if the placement has a caught_up check, or has data in none of its resources' stores.
	Type string `json:"type"`
	Name string `json:"name,omitempty"`
}

// Data returns the data that d, which may be nil, keeps on its node and does not mark as disposable. The result is never nil.
func (d *Declaration) Data() []DeclaredData {
	all, parts := []DeclaredData{}, d.Split()
	for _, id := range slices.Sorted(maps.Keys(parts)) {
		part, guest, first := parts[id], "", len(all)
		if i := slices.IndexFunc(part.All, func(r *Resource) bool { return r.VM != nil }); i >= 0 && id != OwnPart {
			guest = part.All[i].VM.Name
		}
		for _, r := range part.All {
			for _, s := range r.Stores() {
				isShared := r.VM != nil && !r.VM.HasLocalDisks()
				switch {
				case s.Disposable || r.Absent || isShared:
				case r.Disk != nil:
					all = append(all, DeclaredData{part.Module, guest, s.Type, r.Disk.Identity})
				case r.VM != nil:
					all = append(all, DeclaredData{part.Module, r.VM.Name, s.Type, s.Name})
				default:
					all = append(all, DeclaredData{part.Module, guest, s.Type, s.Name})
				}
			}
		}
		if id == OwnPart {
			continue
		}
		hasUnlistedData := len(all) == first && slices.Contains(d.Stateful, id)
		if hasUnlistedData || slices.ContainsFunc(d.Checks, func(c Check) bool { return c.ID == id && c.CaughtUp != "" }) {
			all = append(all, DeclaredData{part.Module, guest, "replica", ""})
		}
	}
	return all
}

// PossibleData stands in for Data if only the digests of a declaration are known. It returns the disks, containers
// and virtual machines that would be removed by a change to the declaration next, and the disks that would change.
func PossibleData(digests map[string]string, next Declaration) (all []DeclaredData) {
	remove, change, _ := CompareDigests(digests, next.Digests())
	change = slices.DeleteFunc(change, func(key string) bool { return Ref(key).Kind() != KindDisk })
	for _, key := range append(remove, change...) {
		switch ref := Ref(key); ref.Kind() {
		case KindDisk, KindContainer:
			all = append(all, DeclaredData{Type: string(ref.Kind()), Name: ref.Key()})
		case KindVM:
			all = append(all, DeclaredData{Guest: ref.Key(), Type: StoreGuestDisk})
		}
	}
	return all
}
