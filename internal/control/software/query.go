package software

import (
	"cmp"
	"context"
	"encoding/json"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

const selectSoftware = `
SELECT n.node_id, n.hostname, COALESCE(m.reported_at, 0), COALESCE(m.document, '{}')
FROM nodes n LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'software'`

var (
	nodeSoftwareQuery  = db.Define("software/get", selectSoftware+` WHERE n.node_id = $1`)
	fleetSoftwareQuery = db.Define("software/list", selectSoftware+`
WHERE n.node_id > $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY n.node_id LIMIT $2`)
)

func scanSoftware(scan func(...any) error) (s api.NodeSoftware, err error) {
	var reportedAt int64
	var summary []byte
	if err := scan(&s.NodeID, &s.Hostname, &reportedAt, &summary); err != nil || reportedAt == 0 {
		return s, err
	}
	s.ReportedAt = db.FromMicros(reportedAt)
	return s, json.Unmarshal(summary, &s.SoftwareSummary)
}

func (s *Service) NodeSoftware(ctx context.Context, nodeID string) (api.NodeSoftware, error) {
	return db.Load(ctx, s.Snapshot, "reading a node's software", func(r *db.ReadTx) (api.NodeSoftware, error) {
		if _, err := store.FindNodeByID(r, nodeID); err != nil {
			return api.NodeSoftware{}, err
		}
		found, err := db.Collect(r, nodeSoftwareQuery, []any{nodeID}, scanSoftware)
		if err != nil || len(found) == 0 {
			return api.NodeSoftware{}, err
		}
		found[0].PackageList, err = findList(r, found[0].ListDigest, "")
		return found[0], err
	})
}

func (s *Service) FleetSoftware(ctx context.Context, f api.SoftwareFilter) (page api.Page[api.NodeSoftware], err error) {
	if err := validate(f); err != nil {
		return page, err
	}
	size := min(cmp.Or(max(f.Limit, 0), api.DefaultPageSize), api.MaxPageSize)
	err = s.Snapshot(ctx, "listing the nodes' software", func(r *db.ReadTx) error {
		page = api.Page[api.NodeSoftware]{Items: []api.NodeSoftware{}}
		selected, err := store.SelectNodes(r, f.Selector)
		if err != nil {
			return err
		}
		q, limit := packageQuery{from: r, filter: f, results: map[[2]string]api.PackageList{}}, db.LimitOfRead(r)
		for after, batch := f.After, size+1; ; batch = api.MaxPageSize {
			nodes, err := db.Collect(r, fleetSoftwareQuery, []any{after, batch}, scanSoftware)
			if err != nil {
				return err
			}
			for _, n := range nodes {
				if after = n.NodeID; !limit.Allows(n.NodeID) || selected != nil && !selected[n.NodeID] {
					continue
				}
				if f.Package != "" && n.PackageCount > 0 {
					if n.PackageList, err = q.search(n.SoftwareSummary); err != nil {
						return err
					} else if len(n.Packages) == 0 {
						continue
					}
				}
				if len(page.Items) == size {
					page.Next = page.Items[size-1].NodeID
					return nil
				}
				page.Items = append(page.Items, n)
			}
			if len(nodes) < batch {
				return nil
			}
		}
	})
	return page, err
}

func validate(f api.SoftwareFilter) error {
	if _, err := api.ParseUUID(f.After); f.After != "" && err != nil {
		return api.Invalid("after", "is not a cursor of this list; start again from the first page")
	}
	switch {
	case strings.ContainsAny(f.Package, " <>=*?,") || !api.Printable(f.Package):
		return api.Invalid("package", "%.70q is not the name of a package; write a whole name such as openssl", f.Package)
	case f.Below == "":
	case f.Package == "":
		return api.Invalid("below", "needs a package")
	case f.Below[0] < '0' || f.Below[0] > '9' || strings.ContainsAny(f.Below, " *") || !api.Printable(f.Below):
		return api.Invalid("below", "%.70q is not a version; write one such as 3.0.15-1", f.Below)
	}
	return nil
}

// A packageQuery searches each list once.
type packageQuery struct {
	from    db.Querier
	filter  api.SoftwareFilter
	results map[[2]string]api.PackageList // by digest and package manager
}

func (q packageQuery) search(s api.SoftwareSummary) (api.PackageList, error) {
	key := [2]string{s.ListDigest, s.Manager}
	if l, known := q.results[key]; known {
		return l, nil
	}
	l, err := findList(q.from, s.ListDigest, q.filter.Package)
	if q.filter.Below != "" {
		l.Packages = slices.DeleteFunc(l.Packages, func(p api.InstalledPackage) bool { return !isBelow(s.Manager, p, q.filter) })
		l.Updates = updatesOf(l.Packages, l.Updates)
	}
	q.results[key] = l
	return l, err
}

// rebuildSuffix ends the version of a Debian package that was rebuilt from the same source.
var rebuildSuffix = regexp.MustCompile(`\+b\d+$`)

// isBelow reports whether p is older than f.Below. If f names the source of p, that is the source's version.
func isBelow(manager string, p api.InstalledPackage, f api.SoftwareFilter) bool {
	namesSource := f.Package == cmp.Or(p.Source, p.Name)
	if !namesSource || p.SourceVersion == "" {
		return resource.IsBelow(manager, p.Version, f.Below)
	}
	_, withoutEpoch, hasEpoch := strings.Cut(f.Below, ":")
	addsEpoch := hasEpoch && !strings.Contains(p.SourceVersion, ":")
	switch {
	case f.Package == p.Name && (addsEpoch || rebuildSuffix.MatchString(f.Below)): // the name means both, but this is no version of the source
		return resource.IsBelow(manager, p.Version, f.Below)
	case manager == "dnf" && addsEpoch: // rpm does not record the source's epoch
		return resource.IsBelow(manager, p.SourceVersion, withoutEpoch)
	}
	return resource.IsBelow(manager, p.SourceVersion, f.Below)
}
