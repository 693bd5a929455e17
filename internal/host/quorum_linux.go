package host

import (
	"context"
	"os"
	"sync"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/host/storage"
)

// quorumRetrySeconds delays the next poll after a failed report. Otherwise the control plane would
// ask for the report again at once.
const quorumRetrySeconds = 5

// startQuorum starts the node's member of the trust quorum from its saved state. It runs beside the
// main loop, so that it answers its peers during an apply and without the control plane.
func (l *link) startQuorum() (stop func()) {
	l.quorumDir.Path = l.dir
	network := quorumpeer.TCP{Address: os.Getenv(quorumpeer.ListenVariable), Primary: linux.Address}
	l.quorum = quorumpeer.Start(l.ctx, quorumpeer.Config{Store: &l.quorumDir, Network: network, Log: l.Log})
	ctx, cancel := context.WithCancel(l.ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		for {
			select {
			case <-l.quorum.KeysChanged():
				l.monitor.checkDisks()
			case <-ctx.Done():
				return
			}
		}
	})
	return func() {
		cancel()
		watching.Wait()
		l.quorum.Close()
	}
}

// diskKeys implements storage.DiskKeys.
type diskKeys struct{ peer *quorumpeer.Peer }

func (k diskKeys) Newest() (storage.KeySource, error) {
	keys := k.peer.Keys()
	epoch, err := keys.Epoch()
	return storage.KeySource{Quorum: keys.Quorum, Epoch: epoch, Node: keys.Node}, err
}

func (k diskKeys) Key(from storage.KeySource, disk string) ([]byte, error) {
	return k.peer.Keys().DiskKey(from.Quorum, from.Epoch, from.Node, disk)
}

// poll calls LinkNext, and sends the quorum's report if the response asks for it. Keepalives use it too.
func (l *link) poll(ctx context.Context, c *client.Client, node string, q api.LinkPoll) (api.LinkResponse, error) {
	q.Quorum = l.quorum.Connect(node, c)
	a, err := c.LinkNext(ctx, q)
	if a.Quorum {
		if err := l.quorum.Sync(ctx); err != nil && ctx.Err() == nil {
			l.Log("cannot report on the trust quorum: " + err.Error())
			a.NextSeconds = max(a.NextSeconds, quorumRetrySeconds)
		}
	}
	return a, err
}

// reportDiskKeys passes on the state of the encrypted disks of d, which was just applied.
func (l *link) reportDiskKeys(d *resource.Declaration) {
	m, declared := l.e.linuxMachine(), storage.EncryptedDisks(d)
	sources := m.DataDisks.DiskKeySources(declared)
	var disks []api.QuorumDisk
	for _, k := range declared {
		if from, formatted := sources[k.ID]; formatted {
			disks = append(disks, api.QuorumDisk{ID: k.ID, Epoch: from.Epoch, Open: m.DataDisks.IsVolumeOpen(k.ID)})
		}
	}
	l.quorum.SetDisks(disks)
}

// leaveQuorum deletes an expunged node's share. Call closeDisks once its work has been stopped.
// Neither may delay the confirmation of that stop, so their failures are only logged.
func (l *link) leaveQuorum() (closeDisks func()) {
	if err := l.quorum.Leave(); err != nil {
		l.Log("cannot delete this node's share of the trust quorum, will retry: " + err.Error())
	}
	return func() {
		err := l.withStore(func(s *store) error { return l.e.linuxMachine().DataDisks.CloseEncryptedDisks(s.ledger.All()) })
		if err != nil {
			l.Log("cannot close the encrypted disks, which stay readable until this machine is off: " + err.Error())
		}
	}
}
