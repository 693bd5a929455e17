package selfhost

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/atomicfile"
)

// If a replicated module runs musterd's database, the planner moves the database's servers between nodes. Each
// replica of musterd learns their addresses from the blueprint, in which a new server appears long before it
// can become the primary.

// hostsFile is the file in the state directory that keeps the addresses of the database's servers
// across a restart of musterd.
const hostsFile = "database-hosts"

type savedHosts struct {
	Store string   `json:"store"` // the database's configured location; Hosts is ignored once that changes
	Hosts []string `json:"hosts"`
}

// locationOf describes where the database at url is, without its password.
func locationOf(url string) string {
	at, _ := db.ParseLocation(url) // an invalid URL is reported when the database is opened
	return at.String()
}

// FollowedURL returns the database's configured URL, with its hosts replaced by those that FollowDatabase last
// saved in dir. It returns the URL unchanged if no usable hosts are saved for it.
func FollowedURL(dir, configured string) string {
	var saved savedHosts
	text, err := os.ReadFile(filepath.Join(dir, hostsFile))
	if err != nil {
		return configured
	}
	if err := json.Unmarshal(text, &saved); err != nil {
		return configured
	}
	if saved.Store != locationOf(configured) || len(saved.Hosts) == 0 {
		return configured
	}
	return db.WithHosts(configured, saved.Hosts)
}

// FollowDatabase directs new database connections to the nodes on which the database's module is placed now,
// and saves their addresses in dir. It returns the addresses if they have changed, and otherwise nil.
func (s *Service) FollowDatabase(ctx context.Context, now time.Time, dir, configured string) ([]string, error) {
	// This runs every second, so the layout is read only if a module may be running the database.
	cluster := s.Servers().Cluster
	if cluster == "" {
		return nil, nil // see databaseHosts
	}
	p, err := s.readLayout(ctx, now)
	if err != nil {
		return nil, err
	}
	hosts := p.databaseHosts()
	if len(hosts) == 0 || slices.Equal(hosts, p.servers.Hosts) {
		return nil, nil
	}
	if err := s.SetHosts(hosts); err != nil {
		return nil, err
	}
	text, _ := json.Marshal(savedHosts{locationOf(configured), hosts}) // encoding strings cannot fail
	return hosts, atomicfile.Replace(filepath.Join(dir, hostsFile), text, 0o600)
}

// databaseHosts returns the addresses at which a replicated module runs the database, or nil if none
// does. A server that is being removed stays in the list until it has stopped, and as long as it is
// the primary.
func (p *layout) databaseHosts() (hosts []string) {
	// The database's module is recognized by the addresses of its nodes. A node of another module could
	// falsely report the database's address, and musterd would then send its database login to that module's
	// nodes. So also require that the primary's cluster_name, which Patroni sets, is the module's name.
	if p.database == "" || p.servers.Cluster != p.database || p.databaseModules()[0].Place.Replicas < 2 {
		return nil
	}
	if p.servers.Primary.IsValid() && p.servers.Primary.Port() != db.DefaultPort {
		return nil // SetHosts can connect only to the default port
	}
	// The primary comes first, because the client tries no further host after a failed login, and a standby
	// that is out of date may not know the client's login yet.
	if primary := p.servers.Primary.Addr(); primary.IsGlobalUnicast() {
		hosts = append(hosts, primary.Unmap().String())
	}
	isServer := func(pl api.BlueprintPlacement) bool {
		return pl.Module == p.database && pl.State != api.PlacementLost && !pl.Gone()
	}
	for i := range p.target.Nodes {
		n := &p.target.Nodes[i]
		if n.Address != "" && !slices.Contains(hosts, n.Address) && slices.ContainsFunc(n.Placements, isServer) {
			hosts = append(hosts, n.Address)
		}
	}
	return hosts
}

func (s *Service) followDatabase(ctx context.Context) error {
	hosts, err := s.FollowDatabase(ctx, s.Now(), s.Dir, s.cfg.Store)
	if hosts != nil {
		s.Log.Info("the database's servers have changed", "hosts", hosts)
	}
	return err
}
