package setup

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

var (
	//go:embed smartos/disks.sh
	smartOSDisks string
	//go:embed smartos/survey.sh
	smartOSSurvey string
	//go:embed smartos/setup.sh
	smartOSSetup string
)

// SmartOSScript and SmartOSSurveyScript replace Script and SurveyScript on a stock SmartOS
// platform, which has no muster-host. They too are identical for every machine.
var (
	SmartOSScript       = withDiskFunctions(smartOSSetup)
	SmartOSSurveyScript = withDiskFunctions(smartOSSurvey)
)

// withDiskFunctions inlines disks.sh into a script, because the booter can send a machine only a
// single file to run.
func withDiskFunctions(script string) string {
	return strings.Replace(script, "source ./disks.sh\n", smartOSDisks, 1)
}

// The environment of SmartOSScript, in addition to EnvServerUUID and EnvTime.
const (
	EnvDate        = "MUSTER_DATE"        // the time of EnvTime, in the format in which date(1) sets the clock
	EnvDisks       = "MUSTER_DISKS"       // a SmartOSRecord for each planned disk, one per line
	EnvVDevs       = "MUSTER_VDEVS"       // the arguments of zpool create after the pool's name
	EnvUnequal     = "MUSTER_UNEQUAL"     // set if the disks of a vdev differ in size
	EnvCapacity    = "MUSTER_CAPACITY"    // the pool's planned capacity, in bytes
	EnvCompression = "MUSTER_COMPRESSION" // one of api.Compressions
	EnvRebuild     = "MUSTER_REBUILD"     // the GUID of the only pool that may be destroyed
	EnvCredential  = "MUSTER_CREDENTIAL"  // secret: the Credential as JSON
	EnvSentinel    = "MUSTER_SENTINEL"    // secret: the line to print on success
)

const smartOSDiskDir = "/dev/dsk/"

// smartOSRecordPattern matches the records that disks.sh can print. They must be checked, because
// the machine reported their values, and a disk's name becomes an argument of zpool and dd.
var smartOSRecordPattern = regexp.MustCompile(`^c\d+(t[0-9A-Fa-f]+)?d\d+(\|[\w .+/#()-]*){3}\|\d+\|[\w .+/#():,-]*$`)

// SmartOSRecord returns a disk's name, identity, size and contents in the format of disks.sh.
func SmartOSRecord(d api.Disk) string {
	var contents []string
	for _, c := range d.Contents {
		contents = append(contents, strings.Join([]string{c.Kind, c.Name, c.GUID, c.Stamp}, ":"))
	}
	name := strings.TrimPrefix(d.Path, smartOSDiskDir)
	fields := []string{name, d.Vendor, d.Model, d.Serial, strconv.FormatInt(d.Size, 10), strings.Join(contents, ",")}
	return strings.Join(fields, "|")
}

// SmartOSEnv returns the environment of SmartOSScript. It ignores the encrypted secrets in o.Bundle,
// and includes those of b in plain text, because a stock SmartOS platform has no public key to
// encrypt them with.
func (o Order) SmartOSEnv(b Bundle) (map[string]string, error) {
	p := o.Plan
	var records []string
	for _, d := range p.Members() {
		record := SmartOSRecord(d)
		if !smartOSRecordPattern.MatchString(record) {
			return nil, fmt.Errorf("disk %q was not surveyed by SmartOS; restart the machine", d.Path)
		}
		records = append(records, record)
	}
	if len(records) == 0 {
		return nil, errors.New("the plan has no disks")
	}
	c := b.Credential()
	c.Hostname, c.OtherURLs = o.Hostname, o.OtherURLs
	credential, err := json.Marshal(c)
	if err != nil {
		return nil, fmt.Errorf("encoding the credential of %s: %w", o.ServerUUID, err)
	}
	env := map[string]string{
		EnvServerUUID:  o.ServerUUID,
		EnvTime:        strconv.FormatInt(o.Time.Unix(), 10),
		EnvDate:        o.Time.UTC().Format("010215042006.05"),
		EnvDisks:       strings.Join(records, "\n"),
		EnvVDevs:       strings.Join(vdevArguments(p), " "),
		EnvCapacity:    strconv.FormatInt(p.Capacity, 10),
		EnvCompression: p.Compression,
		EnvRebuild:     replaceablePool(p),
		EnvCredential:  string(credential),
		EnvSentinel:    Sentinel(o.Attempt, Proof(b.ProofKey, o.ServerUUID, o.Attempt)),
	}
	for _, v := range p.VDevs {
		if slices.ContainsFunc(v.Disks, func(d api.Disk) bool { return d.Size != v.Disks[0].Size }) {
			env[EnvUnequal] = "yes"
		}
	}
	return env, nil
}

// vdevArguments returns the arguments of zpool create that follow the pool's name.
func vdevArguments(p api.SetupPlan) (args []string) {
	auxiliary := []api.VDev{{Type: "spare", Disks: p.Spares}, {Type: "log", Disks: p.Logs}, {Type: "cache", Disks: p.Cache}}
	for _, v := range slices.Concat(p.VDevs, auxiliary) {
		if v.Type != "" && len(v.Disks) > 0 {
			args = append(args, v.Type)
		}
		for _, d := range v.Disks {
			args = append(args, strings.TrimPrefix(d.Path, smartOSDiskDir))
		}
	}
	return args
}

// replaceablePool returns the GUID of the pool that an earlier setup created on this machine, if the
// approved plan lists that pool and asks for a rebuild. Otherwise it returns "".
func replaceablePool(p api.SetupPlan) string {
	seen := p.Members()
	for _, u := range p.Unused {
		seen = append(seen, u.Disk)
	}
	for _, d := range seen {
		for _, c := range d.Contents {
			if p.Rebuild && c.Name == api.PoolName && c.Stamp == p.ServerUUID {
				return c.GUID
			}
		}
	}
	return ""
}
