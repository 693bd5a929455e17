package scenario

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"muster.internal/api/module"
)

// secretName is the secret that catalog modules use.
const secretName = "token"

// settingName is the name of both the value and the label that catalog modules use.
const settingName = "mode"

// wholeDiskModule names the catalog module that needs each of its disks exclusively.
const wholeDiskModule = "osd"

// missingModule names the catalog module whose image does not exist, so its containers can never be
// created.
const missingModule = "missing"

// Templates of a module's configuration file.
const (
	peerList     = "{{ peers.names }}"
	secretValue  = "{{ secret_" + secretName + " }}"
	settings     = `{{ values.` + settingName + ` }} {{ node.labels.` + settingName + ` | default "none" }}`
	backendLists = "backend={{ module.backend.addresses }} pool={{ module.pool.addresses }}"
)

// A catalogEntry describes a module that runs one container with one configuration file.
type catalogEntry struct {
	fields   string // JSON members of the module
	config   string // template of the configuration file
	restarts bool   // the container restarts when the file changes
	reloads  bool   // a service reloads the file when it changes
	// sharesWith names the module whose configuration file this one declares too. That module is applied first,
	// and names itself.
	sharesWith string
	// checksConfig keeps the process from serving while the file has badWord.
	checksConfig bool
	// admitsPeers keeps a replica from serving until all others have loaded its address.
	admitsPeers bool
	// isRelated is set for the modules that only the seeds from FirstChangeSeed and saved scenarios use.
	isRelated bool
}

// catalog lists the modules that scenarios can deploy. Each version uses a different
// image. Only modules with replicas list their peers in their configuration file. If an each_node
// module did so, every new node would change that file on all other nodes.
var catalog = map[string]catalogEntry{
	"time":  {fields: `"base":true,"place":{"each_node":true}`},
	"dns":   {fields: `"base":true,"place":{"each_node":true},"dns":{"domain":"fleet.internal","ttl":"5s"}`},
	"mesh":  {fields: `"base":true,"place":{"each_node":true},"overlay":{"network":"10.213.0.0/16","port":51820}`},
	"agent": {fields: `"place":{"each_node":true},"on_drain":"stop","after":["time"]`},
	"proxy": {fields: `"place":{"each_node":true,"minimum":2}`, config: secretValue, restarts: true},
	"db": {
		fields: `"place":{"replicas":3,"spread":"rack","minimum":2},"moves":"surge",` +
			`"ports":{"from":5432,"to":5495},"health":{"path":"/up","caught_up":"/caught-up"}`,
		config: peerList,
	},
	"web": {fields: `"place":{"replicas":2,"minimum":1}`, config: peerList},
	"cache": {
		fields: `"place":{"replicas":3,"minimum":2},` +
			`"ports":{"from":6379,"to":6442},"health":{"path":"/up","caught_up":"/caught-up"}`,
		config: peerList, restarts: true,
	},
	"queue": {
		fields: `"place":{"replicas":3,"minimum":2},"moves":"restart"`,
		config: peerList + " " + secretValue, restarts: true,
	},
	"one":     {fields: `"place":{"replicas":1,"minimum":0},"moves":"restart"`, config: peerList},
	"missing": {fields: `"place":{"replicas":4,"minimum":0},"moves":"restart"`},
	"solo":    {fields: `"place":{"replicas":1,"where":{"rack":"r1"}}`},
	"pinned":  {fields: `"place":{"pinned":["none"]}`},
	"access":  {fields: `"place":{"each_node":true},"confirm":"2m"`},
	"volume":  {fields: `"place":{"each_disk":true}`},
	"osd":     {fields: `"place":{"each_disk":true}`},
	"shard": {
		fields: `"place":{"each_disk":true},"health":{"ok_to_stop":["ok"]},` +
			`"hand_over":{"evacuate":["evacuate"],"cancel":["cancel"],"forget":["forget"]}`,
	},
	"vault": {
		fields: `"place":{"replicas":2,"spread":"rack","minimum":1},"moves":"surge","asks":{"durable_mib":1024},` +
			`"ports":{"from":7000,"to":7063},"health":{"path":"/up","caught_up":"/caught-up"}`,
		config: peerList,
	},

	// Modules that use values, and one that depends on them.
	"app": {
		fields: `"place":{"each_node":true},` + defaultSetting + `,"health":{"port":8001}`,
		config: settings + " " + secretValue, restarts: true, checksConfig: true, isRelated: true,
	},
	"certs": {fields: `"place":{"each_node":true},` + defaultSetting, config: settings + " " + secretValue, restarts: true, isRelated: true},
	"trust": {fields: `"place":{"each_node":true},` + defaultSetting, config: settings, isRelated: true},
	"site":  {fields: `"place":{"each_node":true},"after":["certs","trust"],"health":{"port":8002}`, isRelated: true},

	// Two modules that declare the same file, and roll out at different paces. Only the second restarts on it.
	"common": {
		fields: `"place":{"each_node":true},"rollout":{"batch":3},` + defaultSetting,
		config: settings + " " + secretValue, sharesWith: "common", isRelated: true,
	},
	"daemon": {
		fields: `"place":{"each_node":true},` + defaultSetting + `,"health":{"port":8004}`,
		config: settings + " " + secretValue, sharesWith: "common", restarts: true, checksConfig: true, isRelated: true,
	},

	// Replicas, and a client for each way to read their addresses.
	"backend":   {fields: `"place":{"replicas":1},"moves":"surge"`, isRelated: true},
	"pool":      {fields: `"place":{"replicas":2,"minimum":1}`, isRelated: true},
	"restarter": {fields: `"place":{"replicas":2,"minimum":1},` + afterBackends, config: backendLists, restarts: true, isRelated: true},
	"reloader":  {fields: `"place":{"each_node":true},` + afterBackends, config: backendLists, reloads: true, isRelated: true},
	"reader":    {fields: `"place":{"each_node":true},"on_drain":"stop",` + afterBackends, config: backendLists, isRelated: true},

	// Modules whose placement rules the step "apply" changes.
	"front": {fields: `"place":{"each_node":true},"on_drain":"stop"`, isRelated: true},
	"store": {fields: `"place":{"replicas":2,"minimum":0},"asks":{"durable_mib":1024}`, isRelated: true},
	"ring": {
		fields: `"place":{"replicas":2},"health":{"port":8003}`,
		config: "ring={{ peers.addresses }}", reloads: true, admitsPeers: true, isRelated: true,
	},
}

// JSON members that several modules have.
const (
	defaultSetting = `"values":{"` + settingName + `":"default"}`
	afterBackends  = `"after":["backend","pool"]`
)

func (e catalogEntry) usesSecret() bool { return strings.Contains(e.config, secretValue) }

// configPath returns the path of the configuration file of the named placement.
func (e catalogEntry) configPath(placement string) string {
	return "/etc/" + cmp.Or(e.sharesWith, placement) + ".conf"
}

// checkModule returns an error unless the catalog has the module.
func checkModule(name string) error {
	if _, known := catalog[name]; !known && guestDisks[name] == "" {
		return fmt.Errorf("unknown module %q", name)
	}
	return nil
}

// A defect is what is wrong with a version of a module: "broken" never starts serving,
// "crash=D" dies D after each start, "cutoff" disconnects its node while it runs, "poison"
// breaks the modules on its node that depend on it, and "" works.
type defect string

const (
	cutsOff defect = "cutoff"
	poisons defect = "poison"
)

// lifetime returns how long a process with this defect runs before it fails, which is zero for
// all but "crash=D". It returns an error if d is not a valid defect.
func (d defect) lifetime() (time.Duration, error) {
	if after, crashes := strings.CutPrefix(string(d), "crash="); crashes {
		return time.ParseDuration(after)
	}
	if d != "broken" && d != cutsOff && d != poisons {
		return 0, fmt.Errorf(`unknown defect %q; use "broken", "cutoff", "poison" or "crash=D"`, d)
	}
	return 0, nil
}

// catalogModule returns a version of a catalog module. The container's environment tells
// the simulated machine how it behaves.
func catalogModule(name string, version int, d defect) (*module.Module, error) {
	if guestDisks[name] != "" {
		return guestModule(name, version)
	}
	e := catalog[name]
	var extra string // JSON of the resources that precede the file and the container, with a trailing comma
	var diskID, restartOn string
	path := e.configPath("{{ placement.name }}")
	if strings.Contains(e.fields, "disk") || strings.Contains(e.fields, "durable") {
		// Modules that share a disk must declare it identically, so all of them mark it as disposable.
		// A module still counts as holding data if it has a caught_up check or an evacuate command.
		extra = `{"disk":{"id":"{{ disk.id }}","identity":"{{ disk.identity }}",` +
			`"path":"/srv/{{ disk.id }}","filesystem":"ext4","disposable":true}},`
		diskID = "{{ disk.id }}"
	}
	if name == "store" { // it holds data, and has no check for a copy
		extra = strings.Replace(extra, `,"disposable":true`, "", 1)
	}
	if name == wholeDiskModule {
		// A mount path that contains the placement's name cannot be shared with another placement.
		extra = strings.Replace(extra, "/srv/{{ disk.id }}", "/srv/{{ placement.name }}", 1)
	}
	if name == "access" {
		extra = fmt.Sprintf(`{"user":{"name":"ops","ssh_keys":[%q]}},`, sshKey(version))
	}
	if set := sharedSets[name]; set != "" {
		extra = sharedResources(set)
	}
	if e.reloads {
		extra = `{"service":{"name":"{{ placement.name }}.service","reload_on":["file:` + path + `"]}},`
	}
	if d == poisons { // the version's own process works
		e.config, d = string(poisons)+" "+e.config, ""
	}
	if e.restarts {
		restartOn = `,"restart_on":["file:` + path + `"]`
	}
	m, err := module.Parse("catalog", fmt.Appendf(nil, `{"module":%q,"version":%d,%s,"resources":[%s
 {"file":{"path":%[10]q,"template":%[5]q,"secret":%[6]t}},
 {"container":{"name":"{{ placement.name }}","image":"%[1]s:%[2]d",
  "environment":{"MODULE":%[1]q,"PLACEMENT":"{{ placement.id }}","DISK":%[7]q,"DEFECT":%[8]q}%[9]s}}]}`,
		name, version, e.fields, extra, e.config, e.usesSecret(), diskID, d, restartOn, path))
	return &m, err
}
