package software

import (
	"cmp"
	"context"
	"encoding/json"
	"regexp"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

const selectSoftware = `
SELECT n.node_id, n.hostname, COALESCE(m.reported_at, 0), COALESCE(m.document, '{}'), COALESCE(l.boot_id, '')
FROM nodes n LEFT JOIN node_links l ON l.node_id = n.node_id
LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'software'`

var (
	nodeSoftwareQuery  = db.Define("software/get", selectSoftware+` WHERE n.node_id = $1`)
	fleetSoftwareQuery = db.Define("software/list", selectSoftware+`
WHERE n.node_id > $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY n.node_id LIMIT $2`)
)

func scanSoftware(scan db.Scan) (s api.NodeSoftware, err error) {
	var reportedAt int64
	var summary []byte
	var bootID string
	if err := scan(&s.NodeID, &s.Hostname, &reportedAt, &summary, &bootID); err != nil {
		return s, err
	}
	if reportedAt == 0 {
		return s, nil // the node has not reported its software
	}
	s.ReportedAt = db.FromMicros(reportedAt)
	err = json.Unmarshal(summary, &s.SoftwareSummary)
	s.SoftwareSummary = *s.InBoot(bootID)
	return s, err
}

func (s *Service) NodeSoftware(ctx context.Context, nodeID string) (api.NodeSoftware, error) {
	n, list, err := s.readNode(ctx, nodeID)
	if err != nil {
		return n, err
	}
	n.PackageList, err = list.decode("")
	return n, err
}

// readNode returns the summary of a node's software, and the node's package list, which is still encoded.
func (s *Service) readNode(ctx context.Context, nodeID string) (n api.NodeSoftware, list storedList, err error) {
	err = s.Snapshot(ctx, "reading a node's software", func(r *db.ReadTx) error {
		if _, err := store.FindNodeByID(r, nodeID); err != nil {
			return err
		}
		found, err := db.Collect(r, nodeSoftwareQuery, []any{nodeID}, scanSoftware)
		if err != nil {
			return err
		}
		if len(found) > 0 {
			n = found[0]
			list, err = findList(r, n.ListDigest)
		}
		return err
	})
	return n, list, err
}

// Limits on the duration and the response size of one call of FleetSoftware.
const (
	SearchTime = 30 * time.Second
	// PageBytes ends a page early, once the package lists of its nodes reach this size as JSON.
	PageBytes = 8 << 20
)

func (s *Service) FleetSoftware(ctx context.Context, f api.SoftwareFilter) (api.Page[api.NodeSoftware], error) {
	if err := validate(f); err != nil {
		return api.Page[api.NodeSoftware]{}, err
	}
	tooSlow := api.Problemf(api.CodeUnavailable, "searching the nodes' software took over %s and was stopped; search fewer nodes with a selector", SearchTime)
	ctx, cancel := context.WithTimeoutCause(ctx, SearchTime, tooSlow)
	defer cancel()
	page, err := s.findPage(ctx, f)
	if err != nil {
		return page, cmp.Or(context.Cause(ctx), err)
	}
	return page, nil
}

// findPage returns one page of the nodes that match f. It uses many short reads, each for one batch of nodes
// or one package list, so that a slow search does not occupy a database connection.
func (s *Service) findPage(ctx context.Context, f api.SoftwareFilter) (api.Page[api.NodeSoftware], error) {
	page := api.Page[api.NodeSoftware]{Items: []api.NodeSoftware{}}
	selected, err := db.Load(ctx, s.Snapshot, "selecting nodes", func(r *db.ReadTx) (map[string]bool, error) {
		return store.SelectNodes(r, f.Selector)
	})
	if err != nil {
		return page, err
	}
	pageSize := api.DefaultPageSize
	if f.Limit > 0 {
		pageSize = min(f.Limit, api.MaxPageSize)
	}
	q := packageQuery{service: s, filter: f, results: map[[2]string]api.PackageList{}}
	visible := db.LimitOf(ctx)
	pageBytes := 0
	after := f.After
	// Read the nodes in batches. The first batch has one node more than a page. If every node matches, that
	// is enough to fill the page and to learn whether another page follows.
	for batch := pageSize + 1; ; batch = api.MaxPageSize {
		nodes, err := db.Load(ctx, s.Read, "listing the nodes' software", func(r *db.ReadTx) ([]api.NodeSoftware, error) {
			return db.Collect(r, fleetSoftwareQuery, []any{after, batch}, scanSoftware)
		})
		if err != nil {
			return page, err
		}
		for _, n := range nodes {
			after = n.NodeID
			isSelected := selected == nil || selected[n.NodeID]
			if !visible.Allows(n.NodeID) || !isSelected {
				continue
			}
			if f.Package != "" && n.PackageCount > 0 {
				if n, err = q.search(ctx, n); err != nil {
					return page, err
				}
				if len(n.Packages) == 0 {
					continue
				}
			}
			if len(page.Items) == pageSize || pageBytes >= PageBytes {
				page.Next = page.Items[len(page.Items)-1].NodeID
				return page, nil
			}
			page.Items = append(page.Items, n)
			pageBytes += encodedSize(n.PackageList)
		}
		if len(nodes) < batch {
			return page, nil
		}
	}
}

func encodedSize(l api.PackageList) int {
	encoded, _ := json.Marshal(l) // strings and booleans always encode
	return len(encoded)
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
	case !looksLikeVersion(f.Below):
		return api.Invalid("below", "%.70q is not a version; write one such as 3.0.15-1", f.Below)
	}
	return nil
}

// looksLikeVersion reports whether text, which must not be empty, could be the version of a package.
func looksLikeVersion(text string) bool {
	startsWithDigit := '0' <= text[0] && text[0] <= '9'
	return startsWithDigit && !strings.ContainsAny(text, " *") && api.Printable(text)
}

// A packageQuery searches nodes for one package. It caches its results, because many nodes share a package list.
type packageQuery struct {
	service *Service
	filter  api.SoftwareFilter
	results map[[2]string]api.PackageList // by the digest of a package list and the name of the package manager
}

// search returns n with its PackageList set to the node's packages that match q.filter.
func (q packageQuery) search(ctx context.Context, n api.NodeSoftware) (api.NodeSoftware, error) {
	if l, known := q.results[[2]string{n.ListDigest, n.Manager}]; known {
		n.PackageList = l
		return n, nil
	}
	// Read n again together with its package list, because the node may have reported a new list since
	// the caller read n.
	n, stored, err := q.service.readNode(ctx, n.NodeID)
	if api.IsCode(err, api.CodeNotFound) {
		return n, nil // the node was deleted after the caller read it
	}
	if err != nil {
		return n, err
	}
	l, err := stored.decode(q.filter.Package)
	if err != nil {
		return n, err
	}
	if q.filter.Below != "" {
		var below []api.InstalledPackage
		for _, p := range l.Packages {
			if err := ctx.Err(); err != nil {
				return n, err
			}
			if isBelow(n.Manager, p, q.filter) {
				below = append(below, p)
			}
		}
		l = api.PackageList{Packages: below, Updates: updatesOf(below, l.Updates)}
	}
	q.results[[2]string{n.ListDigest, n.Manager}] = l
	n.PackageList = l
	return n, nil
}

// rebuildSuffix ends the version of a Debian package that was rebuilt from the same source.
var rebuildSuffix = regexp.MustCompile(`\+b\d+$`)

// isBelow reports whether p is older than the version f.Below. If f.Package names the source package of p, it
// compares the source's version, which can differ from that of p. manager is "apt" or "dnf", for example.
func isBelow(manager string, p api.InstalledPackage, f api.SoftwareFilter) bool {
	namesSource := f.Package == cmp.Or(p.Source, p.Name)
	if !namesSource || p.SourceVersion == "" {
		return resource.IsBelow(manager, p.Version, f.Below)
	}
	_, withoutEpoch, hasEpoch := strings.Cut(f.Below, ":")
	addsEpoch := hasEpoch && !strings.Contains(p.SourceVersion, ":")
	switch {
	case f.Package == p.Name && (addsEpoch || rebuildSuffix.MatchString(f.Below)):
		// The package and its source have the same name, but f.Below has an epoch or a rebuild suffix that
		// only the version of the binary package can have.
		return resource.IsBelow(manager, p.Version, f.Below)
	case manager == "dnf" && addsEpoch: // rpm does not record the source's epoch
		return resource.IsBelow(manager, p.SourceVersion, withoutEpoch)
	}
	return resource.IsBelow(manager, p.SourceVersion, f.Below)
}
