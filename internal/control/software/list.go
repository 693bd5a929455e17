package software

import (
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	addListQuery = db.Define("package-lists/add", `
INSERT INTO package_lists (list_digest, added_at, updates, packages) VALUES ($1, $2, $3, $4) ON CONFLICT (list_digest) DO NOTHING`)
	hasListQuery  = db.Define("package-lists/has", `SELECT 1 FROM package_lists WHERE list_digest = $1`)
	getListQuery  = db.Define("package-lists/get", `SELECT updates, packages FROM package_lists WHERE list_digest = $1`)
	dropListQuery = db.Define("package-lists/drop", `
DELETE FROM package_lists WHERE list_digest = $1 AND NOT EXISTS (SELECT 1 FROM node_packages p WHERE p.list_digest = $1)`)
	usedListQuery = db.Define("node-packages/get", `SELECT list_digest FROM node_packages WHERE node_id = $1`)
	useListQuery  = db.Define("node-packages/put", `
INSERT INTO node_packages (node_id, list_digest, changed_at) VALUES ($1, $2, $3)
ON CONFLICT (node_id) DO UPDATE SET list_digest = excluded.list_digest, changed_at = excluded.changed_at`)
)

// ErrNoList means that no package list with the given digest is stored. It is an api.Problem, because a write
// transaction passes only that type of error on to its caller unchanged.
var ErrNoList = api.Problemf(api.CodeNotFound, "the package list is not stored")

// AddList stores the packages and updates of s under s.ListDigest. The control plane must have computed that
// digest itself: all nodes with the same digest share one stored list, so a false digest from one node
// would change what is shown for others. Call UseList afterwards.
func AddList(t *store.Tx, s api.Software) error {
	updates, err := json.Marshal(s.Updates)
	if err != nil {
		return err
	}
	var packages strings.Builder
	// No field contains a tab or a line break, because those were replaced when the agent's report arrived.
	for _, p := range s.Packages {
		packages.WriteString(p.Name + "\t" + p.Arch + "\t" + p.Version + "\t" + p.SourceVersion + "\t" + p.Source + "\n")
	}
	if _, err := t.Exec(addListQuery, s.ListDigest, t.Now, string(updates), packages.String()); err != nil {
		return err
	}
	// Record which packages in the stored images lack a security update that this list offers.
	return markInsecure(t, s)
}

// UseList records that a node has the package list with this digest, or returns ErrNoList. It deletes the
// node's previous list, unless another node still has that list.
func UseList(t *store.Tx, nodeID, digest string) error {
	var previous string
	hasPrevious, err := t.Get(usedListQuery, []any{nodeID}, &previous)
	if err != nil {
		return err
	}
	if hasPrevious && previous == digest {
		return nil
	}
	if found, err := t.Get(hasListQuery, []any{digest}, new(int64)); err != nil {
		return err
	} else if !found {
		return ErrNoList
	}
	if _, err := t.Exec(useListQuery, nodeID, digest, t.Now); err != nil {
		return err
	}
	_, err = t.Exec(dropListQuery, previous)
	return err
}

// A storedList is a package list as the database has it. It can have megabytes, so it is decoded only
// after the database read has ended.
type storedList struct{ updates, packages string }

// findList returns the package list with the given digest. The result is empty if the list has been deleted.
func findList(from db.Querier, digest string) (l storedList, err error) {
	_, err = from.Get(getListQuery, []any{digest}, &l.updates, &l.packages)
	return l, err
}

// decode returns the whole list if name is empty. Otherwise it returns only the packages that have this name
// or were built from a source with this name, and their updates. In that case it decodes as little as it can,
// because a query may search thousands of lists.
func (stored storedList) decode(name string) (l api.PackageList, err error) {
	// The JSON of the updates is decoded only if its text contains the name of a matching package. After this
	// many text searches, decoding it is cheaper than searching on.
	const maxSearches = 16
	asName, asSource := name+"\t", "\t"+name+"\n"
	mayHaveUpdates := name == ""
	for line := range strings.Lines(stored.packages) {
		if name != "" && !strings.HasPrefix(line, asName) && !strings.HasSuffix(line, asSource) {
			continue
		}
		line = strings.Clone(strings.TrimSuffix(line, "\n")) // a copy does not keep the whole list in memory
		f := strings.Split(line, "\t")
		if len(f) != 5 {
			continue
		}
		p := api.InstalledPackage{Name: f[0], Arch: f[1], Version: f[2], SourceVersion: f[3], Source: f[4]}
		l.Packages = append(l.Packages, p)
		mayHaveUpdates = mayHaveUpdates || len(l.Packages) > maxSearches || strings.Contains(stored.updates, `"`+p.Name+`"`)
	}
	if mayHaveUpdates && stored.updates != "" {
		err = json.Unmarshal([]byte(stored.updates), &l.Updates)
	}
	if name != "" {
		l.Updates = updatesOf(l.Packages, l.Updates)
	}
	return l, err
}

// updatesOf filters a list of updates, and returns those that are for one of the given packages.
func updatesOf(packages []api.InstalledPackage, all []api.PackageUpdate) (updates []api.PackageUpdate) {
	names := map[string]bool{}
	for _, p := range packages {
		names[p.Name] = true
	}
	for _, u := range all {
		if names[u.Name] {
			updates = append(updates, u)
		}
	}
	return updates
}
