package scenario

import (
	"fmt"
	"strings"

	"muster.internal/api/module"
)

// catalog lists the modules that scenarios can deploy. Each runs one container that
// identifies its placement, and each version uses a different image.
var catalog = map[string]string{
	"time":   `"base":true,"place":{"each_node":true}`,
	"agent":  `"place":{"each_node":true},"after":["time"]`,
	"db":     `"place":{"replicas":3,"spread":"rack","minimum":2},"moves":"surge","ports":{"from":5432,"to":5495},"health":{"path":"/up","caught_up":"/caught-up"}`,
	"web":    `"place":{"replicas":2,"minimum":1}`,
	"cache":  `"place":{"replicas":3,"minimum":2},"health":{"port":6379,"path":"/up","caught_up":"/caught-up"}`,
	"one":    `"place":{"replicas":1,"minimum":0}`,
	"volume": `"place":{"each_disk":true}`,
	"vault":  `"place":{"replicas":2,"spread":"rack","minimum":1},"moves":"surge","asks":{"durable_mib":1024},"ports":{"from":7000,"to":7063},"health":{"path":"/up","caught_up":"/caught-up"}`,
}

// catalogModule returns a version of a catalog module. Only replicated modules list
// their peers; otherwise each new node would change every other node.
func catalogModule(name string, version int) (*module.Module, error) {
	peers, disk := "", ""
	if strings.Contains(catalog[name], "replicas") {
		peers = "{{ peers.names }}"
	}
	if strings.Contains(catalog[name], "disk") || strings.Contains(catalog[name], "durable") {
		disk = `{"disk":{"id":"{{ disk.id }}","identity":"{{ disk.identity }}","path":"/srv/{{ disk.id }}","filesystem":"ext4"}},`
	}
	m, err := module.Parse("catalogue", fmt.Appendf(nil, `{"module":%q,"version":%d,%s,"resources":[%[5]s
 {"file":{"path":"/etc/{{ placement.name }}.peers","template":"%[4]s"}},
 {"container":{"name":"{{ placement.name }}","image":"%[1]s:%[2]d","environment":{"MODULE":%[1]q,"PLACEMENT":"{{ placement.id }}"}}}]}`, name, version, catalog[name], peers, disk))
	return &m, err
}
