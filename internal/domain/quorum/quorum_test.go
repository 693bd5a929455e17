package quorum

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/bits"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"filippo.io/age"
)

// founded returns a world with real cryptography whose n nodes have committed epoch 1.
func founded(n int) (*world, []MemberID) {
	w := newWorld(1, realSuite, &counts{})
	ids := w.addNodes(n)
	w.settle()
	w.change(Change{Members: ids, AllowStandalone: n < 3})
	return w, ids
}

func (w *world) diskKey(id MemberID, epoch Epoch) string {
	return string(must(w.member(id).Keys().DiskKey(epoch, id.Node(), "wwn 1")).Reveal())
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v, want %q", err, text)
	}
}

func TestAnyThresholdOfSharesAndNoFewer(t *testing.T) {
	for _, s := range []scheme{shamir{}, smallField{}} {
		secret := s.generate([]byte("some random bytes"))
		shares := must(s.split(secret, 3, 5))
		for set := uint(1); set < 1<<5; set++ {
			subset := map[int]Secret{}
			for i := range shares {
				if set&(1<<i) != 0 {
					subset[i] = shares[i]
				}
			}
			if got := bytes.Equal(must(s.combine(subset)).Reveal(), secret.Reveal()); got != (bits.OnesCount(set) >= 3) {
				t.Errorf("%T: shares %05b give the secret: %v", s, set, got)
			}
		}
	}
}

func TestColdStartNeedsThreshold(t *testing.T) {
	w, ids := founded(5)
	key := w.diskKey(ids[0], 1)
	w.powerCut(ids[:2]...)
	if w.settle(); w.member(ids[0]).Keys() != nil {
		t.Fatal("2 of 5 members unlocked")
	}
	w.start(w.byID[ids[4]])
	if w.settle(); w.diskKey(ids[0], 1) != key {
		t.Error("the disk key changed")
	}
}

func TestExpungedMemberUnlocksNothing(t *testing.T) {
	w, ids := founded(5)
	w.crash(w.byID[ids[4]])
	w.change(Change{Members: ids[:4]})
	if len(w.group.Retiring) != 0 {
		t.Errorf("still retiring: %v", w.group.Retiring)
	}
	w.powerCut(ids...)
	w.settle()
	if r := w.member(ids[4]).Report(); r.Committed != 2 || !r.Expunged || r.HasShare || r.Unlocked != 0 {
		t.Errorf("got %+v", r)
	}
	for epoch := range Epoch(4) {
		request := w.member(ids[4]).encode(message{kind: kindRequest, epoch: epoch})
		for _, e := range w.member(ids[0]).Receive(ids[4], request.Reveal()).Send {
			if !must(decodeMessage(e.Data.Reveal())).share.IsZero() {
				t.Errorf("it got a share of epoch %d", epoch)
			}
		}
	}
	wantError(t, w.propose(Change{Members: ids}), "n04 was removed")
}

// The member that was away knows none of the present members, and the control plane is down.
func TestReplaceEveryFounder(t *testing.T) {
	w, members := founded(5)
	away := members[4]
	key := w.diskKey(away, 1)
	w.crash(w.byID[away])
	for i := range 4 {
		members[i] = w.addNodes(1)[0]
		w.change(Change{Members: members})
	}
	w.powerCut(members...)
	w.settle()
	w.checkUnlocked("after four missed epochs")
	if w.diskKey(away, 1) != key || w.diskKey(away, 5) == key {
		t.Error("the old key must stay, and the new one must differ")
	}
	w.reconnect()
	members[4] = w.addNodes(1)[0]
	w.change(Change{Members: members})
	wantError(t, w.propose(Change{Members: w.addNodes(3)}), "in two steps")
}

func TestUnfinishedEpoch(t *testing.T) {
	w, ids := founded(3)
	added := w.addNodes(1)[0]
	w.crash(w.byID[added])
	change := Change{Members: append(ids, added)}
	propose := func() {
		t.Helper()
		if err := w.propose(change); err != nil {
			t.Fatal(err)
		}
		w.settle()
	}
	propose()
	if _, d := w.group.Decide(w.reports, w.now, w.sign); d != (Decision{Waiting, "3/4 members have prepared epoch 2, 4 required; missing: [n03]"}) {
		t.Errorf("got %+v", d)
	}
	if s := w.group.Status(w.reports); len(s.Members) != 3 || s.Pending != 2 {
		t.Errorf("a proposed member is not a member yet: %+v", s)
	}
	wantError(t, w.propose(change), "epoch 2 is unfinished")
	wantError(t, w.group.CheckDisruption(ids[:1], w.reports), "is preparing epoch 2")
	_, err := w.group.Abort(1)
	wantError(t, err, "not being prepared")
	first := w.group.Pending.Coordinator
	w.abort()
	if w.settle(); !reflect.DeepEqual(w.member(first).Report(), Report{Committed: 1, HasShare: true, Unlocked: 1, LastEpoch: 2}) {
		t.Errorf("after the abort: %+v", w.member(first).Report())
	}

	propose()
	second := w.byID[w.group.Pending.Coordinator]
	w.crash(second)
	w.start(second)
	if w.settle(); second.id == first || !strings.Contains(w.decision.Reason, "restarted") {
		t.Errorf("coordinators %s and %s: %+v", first, second.id, w.decision)
	}

	propose()
	w.now = w.now.Add(PrepareTimeout)
	if w.decide(); !strings.HasPrefix(w.decision.Reason, "timed out") {
		t.Errorf("got %+v", w.decision)
	}

	change.AllowNoMargin = true
	w.change(change)
	_, err = w.member(first).Keys().DiskKey(3, first.Node(), "wwn 1")
	wantError(t, err, "never committed epoch 3")
}

func TestRecoveryKey(t *testing.T) {
	identity := must(age.GenerateHybridIdentity())
	w := newWorld(1, realSuite, &counts{})
	w.encrypt = func(recipient string, secret Secret) ([]byte, error) {
		var b bytes.Buffer
		out := must(age.Encrypt(&b, must(age.ParseRecipients(strings.NewReader(recipient)))...))
		must(out.Write(secret.Reveal()))
		err := out.Close()
		return b.Bytes(), err
	}
	ids := w.addNodes(5)
	w.settle()
	w.change(Change{Members: ids, Recipient: identity.Recipient().String()})
	survivor := ids[0]
	key := w.diskKey(survivor, 1)
	w.crash(w.byID[survivor])
	w.change(Change{Members: ids})

	w.powerCut(survivor)
	change := Change{Members: append(w.addNodes(2), survivor)}
	w.reconnect()
	wantError(t, w.propose(change), "unlock one with the recovery key")

	c := w.member(survivor).Certificate()
	secret := must(io.ReadAll(must(age.Decrypt(bytes.NewReader(c.Recovery), identity))))
	if got := must(must(c.Unlock(secret)).DiskKey(1, survivor.Node(), "wwn 1")); string(got.Reveal()) != key {
		t.Error("the recovery key alone does not open a disk of an older epoch")
	}
	if out := w.member(survivor).Recover(make([]byte, secretSize)); !errors.Is(out.Err, ErrBadSecret) {
		t.Errorf("a wrong secret gave %v", out.Err)
	}
	w.apply(w.byID[survivor], w.member(survivor).Recover(secret), packet{})
	w.settle()
	w.change(change)
	w.powerCut(change.Members[1:]...)
	if w.settle(); w.diskKey(survivor, 1) != key {
		t.Error("the new quorum does not open a disk of the old one")
	}
}

func TestStandalone(t *testing.T) {
	w, ids := founded(1)
	key := w.diskKey(ids[0], 1)
	for n := 1; n <= 2; n++ {
		if err := w.group.CheckDisruption(ids, w.reports); err != nil || !w.group.Status(w.reports).Standalone {
			t.Errorf("%d members: %v, %+v", n, err, w.group.Status(w.reports))
		}
		w.powerCut(ids[n-1])
		w.settle()
		w.checkUnlocked("alone")
		w.start(w.byID[ids[0]])
		w.reconnect()
		ids = append(ids, w.addNodes(1)...)
		w.change(Change{Members: ids, AllowStandalone: true})
	}
	if w.group.Status(w.reports).Standalone || w.diskKey(ids[0], 1) != key {
		t.Error("three members must form a real quorum with the old keys")
	}
	wantError(t, w.propose(Change{Members: ids[:1]}), "allow standalone mode")
}

func TestTwoMembersNeedEachOther(t *testing.T) {
	w, ids := founded(3)
	_, err := Group{Quorum: "rack2"}.Propose(Change{Members: ids[:2]}, w.reports, w.now, w.sign)
	wantError(t, err, "allow standalone mode")
	w.change(Change{Members: ids[:2]})
	w.powerCut(ids[0])
	if w.settle(); w.member(ids[0]).Keys() != nil {
		t.Error("one of two members unlocked alone")
	}
}

// Only one member hears of the revocation, no epoch follows, and the control plane is down.
func TestRevocationTakesEffectAtOnce(t *testing.T) {
	w, ids := founded(5)
	stolen := w.byID[ids[4]]
	w.powerCut(ids[:3]...)
	w.settle()
	w.revoke(stolen.id)
	w.apply(w.byID[ids[0]], w.member(ids[0]).Instruct(w.group.Instruction()), packet{})
	w.settle()
	w.powerCut(ids[1], ids[2])
	w.start(stolen)
	for mask := range uint32(1 << 5) {
		request := message{kind: kindRequest, quorum: "rack1", epoch: 1, mask: mask}
		for _, e := range w.member(ids[1]).Receive(stolen.id, request.encode().Reveal()).Send {
			if !must(decodeMessage(e.Data.Reveal())).share.IsZero() {
				t.Fatal("the revoked member got a share")
			}
		}
	}
	if w.settle(); !stolen.saved.expunged || !stolen.saved.share.IsZero() || stolen.member.Keys() != nil {
		t.Errorf("the revoked member reports %+v", stolen.member.Report())
	}
	if s := w.group.Status(w.reports); s.Members[stolen.id] != Revoked {
		t.Errorf("got %+v", s)
	}
	wantError(t, w.propose(Change{Members: ids}), "n04 was removed")
}

func TestLostStateCatchesUp(t *testing.T) {
	w, ids := founded(3)
	n := w.byID[ids[0]]
	key, opts := w.diskKey(n.id, 1), n.member.opts
	damaged := n.disk.Reveal()
	damaged[len(damaged)/2] ^= 1
	_, err := NewMember(opts, damaged)
	wantError(t, err, "wrong checksum")
	_, err = NewMember(opts, w.byID[ids[1]].disk.Reveal())
	wantError(t, err, "belongs to member n01")

	w.crash(n)
	n.disk, n.saved, w.required = Secret{}, state{}, 2
	w.start(n)
	if w.settle(); w.diskKey(n.id, 1) != key || n.saved.share.IsZero() {
		t.Error("the member did not get its key and its share back")
	}
}

func TestRestoredControlPlane(t *testing.T) {
	w, ids := founded(3)
	backup := w.group
	w.change(Change{Members: ids})
	if _, err := backup.Propose(Change{Members: ids}, w.reports, w.now, w.sign); !errors.Is(err, ErrConflict) {
		t.Errorf("a proposal from the backup gave %v", err)
	}
	for _, epoch := range []Epoch{2, 3} {
		fork := backup.Committed.Config
		fork.Previous, fork.Epoch = 1, epoch
		out := w.member(ids[0]).Instruct(backup.replace(&Certificate{fork, w.sign(fork.commitStatement())}).Instruction())
		if !errors.Is(out.Err, ErrConflict) || !out.Save.IsZero() {
			t.Errorf("another epoch %d after epoch 1 gave %+v", epoch, out)
		}
	}

	forged := *w.group.Committed
	forged.Epoch++
	lies := Reports{ids[0]: {Certificate: &forged, LastEpoch: 1 << 63, Revoked: Revocations{{ids[1], forged.Signature}}}}
	if g, changed := backup.Adopt(lies, w.verify); changed {
		t.Errorf("a member's lies gave %+v", g)
	}
	key := w.diskKey(ids[0], 2)
	w.restore(backup)
	if w.change(Change{Members: ids}); w.group.Committed.Epoch != 1003 || w.diskKey(ids[0], 2) != key {
		t.Errorf("the epoch after the restore is %d, or it lacks the older secrets", w.group.Committed.Epoch)
	}
}

func TestFailedDealChangesNothing(t *testing.T) {
	for text, damage := range map[string]func(*Options){
		"reading random bytes": func(o *Options) { o.Rand = iotest.ErrReader(io.EOF) },
		"to the recovery key":  func(o *Options) { o.Encrypt = func(string, Secret) ([]byte, error) { return nil, io.EOF } },
	} {
		w, ids := founded(3)
		g := must(w.group.Propose(Change{Members: ids}, w.reports, w.now, w.sign))
		m := w.member(g.Pending.Coordinator)
		damage(&m.opts)
		out := m.Instruct(g.Instruction())
		if wantError(t, out.Err, text); !out.Save.IsZero() || len(out.Send) > 0 {
			t.Errorf("got %+v", out)
		}
	}
}

// Any node can replay a signed proposal, with a secret of its own.
func TestOnlyTheCoordinatorDeals(t *testing.T) {
	w, ids := founded(3)
	g := must(w.group.Propose(Change{Members: ids}, w.reports, w.now, w.sign))
	e := w.member(g.Pending.Coordinator).Instruct(g.Instruction()).Send[0]
	if out := w.member(e.To).Receive("other", e.Data.Reveal()); !errors.Is(out.Err, ErrUnauthorized) || !out.Save.IsZero() {
		t.Errorf("got %+v", out)
	}
}

func TestThresholds(t *testing.T) {
	for n, want := range map[int][2]int{1: {1, 1}, 2: {1, 2}, 3: {2, 3}, 4: {3, 4}, 5: {3, 4}, 7: {4, 6}, 12: {7, 10}, 32: {17, 25}} {
		if got := [2]int{Threshold(n, true), commitThreshold(Threshold(n, true), n)}; got != want {
			t.Errorf("%d members: got %v, want %v", n, got, want)
		}
	}
}

func TestStatusAndDisruption(t *testing.T) {
	w, ids := founded(7)
	delete(w.reports, ids[0])
	w.reports[ids[1]] = Report{Committed: 1}
	w.reports[ids[2]] = Report{Committed: 1, HasShare: true}
	want := Status{Epoch: 1, Threshold: 4, Margin: 1, Members: map[MemberID]MemberState{
		"n00": Disconnected, "n01": CatchingUp, "n02": Locked, "n03": Unlocked, "n04": Unlocked, "n05": Unlocked, "n06": Unlocked,
	}}
	if got := w.group.Status(w.reports); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if err := w.group.CheckDisruption(ids[:3], w.reports); err != nil {
		t.Error(err)
	}
	wantError(t, w.group.CheckDisruption(ids[2:4], w.reports), "would have 3/7 members available, and needs 4")
	wantError(t, w.group.CheckDisruption(ids[3:4], w.reports), "3/7 members available, and needs 4 to unlock; locked members do not count")
	if err := w.group.CheckDisruption([]MemberID{"other"}, nil); err != nil {
		t.Error(err)
	}
}

// Disks in the field depend on these values. The key was computed independently.
func TestDerivationsAreStable(t *testing.T) {
	keys := &Keyring{quorum: "rack1", epoch: 7, secrets: map[Epoch]Secret{7: newSecret(bytes.Repeat([]byte{1}, secretSize))}}
	key := func(node, disk string) string {
		return hex.EncodeToString(must(keys.DiskKey(7, node, disk)).Reveal())
	}
	if got := key("n1", "wwn 1"); got != "bbb26042d49ea96c2aacd30854271311fdf5ec0222240020a2b6a01b33a521fd" {
		t.Errorf("got disk key %s", got)
	}
	if key("n1", "wwn 1") == key("n1w", "wn 1") {
		t.Error("two disks have one key")
	}
	_, err := keys.DiskKey(7, "n1", "")
	wantError(t, err, "without the identities")
	_, err = (*Keyring)(nil).DiskKey(1, "n1", "wwn 1")
	wantError(t, err, "not unlocked")

	// The state contains a signed configuration, encrypted older secrets and a share.
	w, ids := founded(3)
	w.change(Change{Members: ids})
	if got := fmt.Sprintf("%x", sha256.Sum256(w.byID[ids[0]].disk.Reveal())); got != "592ff2fa64c7b04a1715f1d4b6562d0559895f947a60803fa23f25ccb215d1b1" {
		t.Errorf("the saved state has digest %s", got)
	}
}

func TestSecretsNeverPrint(t *testing.T) {
	w, ids := founded(3)
	g := must(w.group.Propose(Change{Members: ids}, w.reports, w.now, w.sign))
	m := w.member(g.Pending.Coordinator)
	out, key := m.Instruct(g.Instruction()), must(m.Keys().DiskKey(1, m.id.Node(), "wwn 1"))

	var text bytes.Buffer
	for _, v := range []any{m, *m, m.state, m.Keys(), *m.Keys(), out, key, &key, struct{ hidden Secret }{key}, m.Report(), g, g.Instruction(), g.Status(w.reports)} {
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%d", "%p"} {
			fmt.Fprintf(&text, verb, v)
		}
		slog.New(slog.NewTextHandler(&text, nil)).Info("", "v", v)
		slog.New(slog.NewJSONHandler(&text, nil)).Info("", "v", v)
		text.Write(must(json.Marshal(v)))
	}
	secrets := []Secret{key, m.share, m.preparedShare}
	for _, s := range w.secrets {
		secrets = append(secrets, s)
	}
	for _, s := range m.unacked {
		secrets = append(secrets, s)
	}
	for i, s := range secrets {
		b := s.Reveal()[:12]
		for _, form := range []string{string(b), hex.EncodeToString(b), base64.StdEncoding.EncodeToString(b), strings.Trim(fmt.Sprint(b), "[]"), strings.Trim(fmt.Sprintf("%q", b), `"`)} {
			if strings.Contains(text.String(), form) {
				t.Errorf("secret %d was printed as %q", i, form)
			}
		}
	}
}

func TestLargestMessageFits(t *testing.T) {
	name := strings.Repeat("x", maxName)
	c := Config{
		Proposal:     Proposal{Quorum: name, Epoch: 1, Threshold: 1, Recipient: strings.Repeat("r", maxRecovery)},
		ShareDigests: make([]Digest, MaxMembers), Older: make([]byte, maxOlder), Recovery: make([]byte, maxRecovery),
	}
	for i := range MaxMembers {
		c.Members = append(c.Members, MemberID(fmt.Sprintf("%02d%s", i, name[2:])))
	}
	c.Coordinator = c.Members[0]
	signature := make([]byte, maxSignature)
	msg := message{kind: kindPrepare, quorum: name, committed: &Certificate{c, signature}, config: &c, signature: signature, share: fieldSecret(1)}
	c.Epoch, c.Previous = 2, 1
	if _, err := decodeMessage(msg.encode().Reveal()); err != nil {
		t.Error(err)
	}
	c.Older = append(c.Older, 0)
	if _, err := decodeMessage(msg.encode().Reveal()); !errors.Is(err, ErrMalformed) {
		t.Errorf("one byte more gave %v", err)
	}
}

// FuzzReceive checks that no input crashes a member, changes its state without the
// control plane's signature, or obtains a share for a stranger.
func FuzzReceive(f *testing.F) {
	w := newWorld(1, cheapSuite, &counts{})
	ids := w.addNodes(3)
	w.settle()
	w.change(Change{Members: ids})
	g := must(w.group.Propose(Change{Members: ids}, w.reports, w.now, w.sign))
	coordinator := w.member(g.Pending.Coordinator)
	prepare := coordinator.Instruct(g.Instruction()).Send[0]
	target := w.byID[prepare.To]
	f.Add(prepare.Data.Reveal())
	f.Add(target.disk.Reveal()[:len(target.disk.Reveal())-sha256.Size])
	for k := kindPrepared; k <= kindShare; k++ {
		f.Add(coordinator.encode(message{kind: k, epoch: 1, committed: g.Committed, revoked: Revocations{{ids[0], []byte("forged")}}, share: coordinator.share}).Reveal())
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		msg, err := decodeMessage(data)
		if err == nil && !bytes.Equal(msg.encode().Reveal(), data) {
			t.Error("a message has two encodings")
		}
		opts, sum := target.member.opts, sha256.Sum256(data)
		if m, err := NewMember(opts, slices.Concat(data, sum[:])); err == nil {
			m.Tick()
			m.Report()
		}
		for _, from := range []MemberID{coordinator.id, "stranger"} {
			m := must(NewMember(opts, target.disk.Reveal()))
			m.scheme = w.scheme
			out := m.Receive(from, data)
			if err != nil && (!errors.Is(out.Err, ErrMalformed) || len(out.Send) > 0) {
				t.Errorf("a malformed message gave %+v", out)
			}
			if !out.Save.IsZero() && (from != coordinator.id || m.prepared == nil || !reflect.DeepEqual(m.prepared.Proposal, g.Pending.Proposal)) {
				t.Errorf("%s changed the state", from)
			}
			for _, e := range out.Send {
				if from == "stranger" && !must(decodeMessage(e.Data.Reveal())).share.IsZero() {
					t.Error("a stranger got a share")
				}
			}
		}
	})
}
