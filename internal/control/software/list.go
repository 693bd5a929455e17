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

// ErrNoList means that no node has sent the list with a digest. It is a problem, because a transaction hides other errors.
var ErrNoList = api.Problemf(api.CodeNotFound, "the package list is not stored")

// AddList stores the list of s under its digest, which must have been computed here. Follow it with UseList.
func AddList(t *store.Tx, s api.Software) error {
	updates, err := json.Marshal(s.Updates)
	if err != nil {
		return err
	}
	var packages strings.Builder
	for _, p := range s.Packages { // admission has replaced tabs and line breaks
		packages.WriteString(p.Name + "\t" + p.Arch + "\t" + p.Version + "\t" + p.SourceVersion + "\t" + p.Source + "\n")
	}
	if _, err := t.Exec(addListQuery, s.ListDigest, t.Now, string(updates), packages.String()); err != nil {
		return err
	}
	return markInsecure(t, s)
}

// UseList records that a node has a stored list, and deletes its previous one unless another node has that.
func UseList(t *store.Tx, nodeID, digest string) error {
	var previous string
	if found, err := t.Get(usedListQuery, []any{nodeID}, &previous); err != nil || found && previous == digest {
		return err
	}
	if found, err := t.Get(hasListQuery, []any{digest}, new(int64)); err != nil {
		return err
	} else if !found {
		return ErrNoList
	}
	if _, err := t.Exec(useListQuery, nodeID, digest, t.Now); err != nil {
		return err
	}
	_, err := t.Exec(dropListQuery, previous)
	return err
}

// A storedList is a package list as the database has it. It can have megabytes, so it is decoded after the read.
type storedList struct{ updates, packages string }

// findList returns the list with an api.SoftwareSummary.ListDigest. It is empty if no node has it any longer.
func findList(from db.Querier, digest string) (l storedList, err error) {
	_, err = from.Get(getListQuery, []any{digest}, &l.updates, &l.packages)
	return l, err
}

// decode returns the whole list if name is empty. Otherwise it returns only that package, those built from
// that source, and their updates. It then decodes as little as it can, because a query may search thousands of lists.
func (stored storedList) decode(name string) (l api.PackageList, err error) {
	// Each search for a name scans all updates, so a few cost as much as decoding them.
	const maxSearches = 16
	asName, asSource := name+"\t", "\t"+name+"\n"
	mayHaveUpdates := name == ""
	for line := range strings.Lines(stored.packages) {
		if name != "" && !strings.HasPrefix(line, asName) && !strings.HasSuffix(line, asSource) {
			continue
		}
		if f := strings.Split(strings.Clone(strings.TrimSuffix(line, "\n")), "\t"); len(f) == 5 {
			l.Packages = append(l.Packages, api.InstalledPackage{Name: f[0], Arch: f[1], Version: f[2], SourceVersion: f[3], Source: f[4]})
			mayHaveUpdates = mayHaveUpdates || len(l.Packages) > maxSearches || strings.Contains(stored.updates, `"`+f[0]+`"`)
		}
	}
	if mayHaveUpdates && stored.updates != "" {
		err = json.Unmarshal([]byte(stored.updates), &l.Updates)
	}
	if name != "" {
		l.Updates = updatesOf(l.Packages, l.Updates)
	}
	return l, err
}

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
