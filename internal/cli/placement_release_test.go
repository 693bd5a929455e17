package cli

import (
	"context"
	"errors"
	"testing"

	"muster.internal/api"
)

func TestDataIsGivenUpOnlyByName(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 3)
	f.addNode("SIM00001", "web1")
	const wait, abandon = " --wait --timeout 2m", " --yes --abandon-data wiki"
	wiki := func(mount string) string {
		return f.writeFile("wiki.yaml", `{module: wiki, place: {replicas: 1, where: {role: wiki}}, resources: [
			{container: {name: wiki, image: wiki, mounts: [{source: store, target: /data`+mount+`}]}}]}`)
	}
	f.succeed("node label web1 role=wiki")
	f.succeed("module add " + wiki("") + wait)
	f.addNode("SIM00002", "web2")
	f.addNode("SIM00003", "web3")
	f.succeed("node label web2 role=wiki")

	f.expect(exitFailed, "", "module add --yes "+wiki(", disposable: true"), "no longer keep mount store", "--abandon-data wiki")
	f.expect(exitConflict, "", "placement release wiki-1"+abandon, "cannot release")
	f.expect(exitFailed, "", "node label web1 role- --yes", "abandon the data of wiki-1 on web1", "--abandon-data wiki")
	f.succeed("node label web1 role-" + abandon)
	f.eventually("placement ls", "placed .* web2 .* healthy") // one that has never run has no data
	f.succeed("node label web3 role=wiki")
	f.eventually("node show web1", "wiki-1 left abandoned data on web1")
	f.eventually("status", "data was left behind by wiki-1")
	f.succeed("placement ls", "wiki-1 left abandoned data on web1")
	f.succeed("audit ls", "abandon_data")
	dial := f.dial
	f.wrapClient(func(client fleet) fleet { return noHealth{client} })
	f.succeed("placement ls", "placed .* web2", "are unknown: it timed out")
	f.dial = dial

	f.succeed("node graceful-remove web2 --yes --force --reason test")
	f.eventually("status", "muster placement release")
	f.succeed("node graceful-remove web2"+abandon+wait, "gave up the data of wiki-. on web2")

	f.eventually("placement ls", "placed .* web3 .* healthy")
	f.succeed("module rm wiki" + abandon + wait)
	f.eventually("node show web3", "left data on web3")
	f.eventually("status", "data was left behind by .*on web3")
	f.expect(exitConflict, "", "registration factory-reset web3 --yes --serial SIM00003", "it has the data of")
	f.expect(exitFailed, "", "placement release --module wiki --yes", "--yes is not enough")
	f.expect(exitOK, "wiki\n", "placement release --module wiki", "impact:\n  muster found no placement that would stop", "gave up the data of")
	f.succeed("node graceful-remove web3 --yes" + wait)
}

// noHealth fails to report the fleet's health.
type noHealth struct{ fleet }

func (noHealth) FleetHealth(context.Context) (api.FleetHealth, error) {
	return api.FleetHealth{}, errors.New("it timed out")
}
