package scenario

import (
	"fmt"
	"strings"

	"muster.internal/api/module"
)

// catalogue is what scenarios can want. What stands for its resources is a
// container that says which placement it is of; a version is another image.
var catalogue = map[string]string{
	"time":   `"base":true,"place":{"each_node":true}`,
	"agent":  `"place":{"each_node":true},"after":["time"]`,
	"db":     `"place":{"replicas":3,"spread":"rack","minimum":2},"moves":"surge","ports":{"from":5432,"to":5495},"health":{"path":"/up","caught_up":"/caught-up"}`,
	"web":    `"place":{"replicas":2,"minimum":1}`,
	"cache":  `"place":{"replicas":3,"minimum":2},"health":{"port":6379,"path":"/up","caught_up":"/caught-up"}`,
	"one":    `"place":{"replicas":1,"minimum":0}`,
	"volume": `"place":{"each_disk":true}`,
	"vault":  `"place":{"replicas":2,"spread":"rack","minimum":1},"moves":"surge","asks":{"durable_mib":1024},"ports":{"from":7000,"to":7063},"health":{"path":"/up","caught_up":"/caught-up"}`,
}

// wanted is a module of the catalogue. Only replicas know of each other: else each
// node that comes would change all others.
func wanted(name string, version int) (*module.Module, error) {
	peers, disk := "", ""
	if strings.Contains(catalogue[name], "replicas") {
		peers = "{{ peers.names }}"
	}
	if strings.Contains(catalogue[name], "disk") || strings.Contains(catalogue[name], "durable") {
		disk = `{"disk":{"id":"{{ disk.id }}","identity":"{{ disk.identity }}","path":"/srv/{{ disk.id }}","filesystem":"ext4"}},`
	}
	m, err := module.Parse("catalogue", fmt.Appendf(nil, `{"module":%q,"version":%d,%s,"resources":[%[5]s
 {"file":{"path":"/etc/{{ placement.name }}.peers","template":"%[4]s"}},
 {"container":{"name":"{{ placement.name }}","image":"%[1]s:%[2]d","environment":{"MODULE":%[1]q,"PLACEMENT":"{{ placement.id }}"}}}]}`, name, version, catalogue[name], peers, disk))
	return &m, err
}
