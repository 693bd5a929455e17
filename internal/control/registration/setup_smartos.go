package registration

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/setup"
)

const smartOSWarning = "SmartOS has no key to encrypt to, so the node's credential crosses the boot network in clear text; " +
	"the node stays initializing until you install muster-host on it"

// checkUnsealed returns nil only if a machine that announced no public key may receive
// its secrets unencrypted. It may if the enrollment image is SmartOS, which cannot decrypt them, and a
// booter last served the machine that image. The machine's own word about its OS does not count.
// Otherwise an attacker could turn off the encryption for any machine, by removing the key from its
// announcement.
func (s *Service) checkUnsealed(ctx context.Context, in SetupInputs, enrollment api.Image) error {
	const refusal = "cannot approve the setup of machine %s: it announced no public key, " +
		"so its credential cannot be encrypted on the boot network; "
	uuid := in.Registration.ServerUUID
	if enrollment.Kind != api.SmartOSImage {
		return api.Problemf(api.CodeConflict, refusal+"boot it with an image built by muster", uuid)
	}
	traces, err := s.netboot.Traces(ctx, in.MAC)
	if err != nil {
		return err
	}
	last := lastImageServed(traces)
	if last.Image == nil || last.Image.Digest != enrollment.Digest || last.Mode != boot.Enroll.String() {
		return api.Problemf(api.CodeConflict, refusal+"only SmartOS may do without, "+
			"and no booter has reported that the machine last booted the enrollment image %s; "+
			"restart it from the network", uuid, enrollment.Name)
	}
	return nil
}

// lastImageServed returns the latest download of a boot script or an image file in traces. DHCP
// requests do not count, because their sender cannot be verified.
func lastImageServed(traces []api.BootTrace) (last api.BootStep) {
	for _, t := range traces {
		for _, step := range t.Steps {
			loads := step.Stage == boot.Script.String() || step.Stage == boot.File.String()
			if step.Serve && loads && !step.At.Before(last.At) {
				last = step
			}
		}
	}
	return last
}

// checkSmartOSOptions rejects the options that illumos does not support.
func checkSmartOSOptions(q api.SetupRequest) error {
	switch {
	case q.Pool == api.Btrfs:
		return api.Invalid("pool", "SmartOS does not support btrfs; use zfs")
	case q.Compression == "zstd":
		return api.Invalid("disk_compress", "SmartOS does not support zstd; use lz4")
	}
	return nil
}

// packBundle returns the setup script and the environment variables that deliver the setup instructions
// o and the secrets b to a machine. It encrypts b with the machine's publicKey. A SmartOS machine has
// no key, and gets the secrets unencrypted; see checkUnsealed.
func packBundle(o setup.Order, b setup.Bundle, publicKey string) (taken api.TakenBundle, err error) {
	taken.Attempt = o.Attempt
	if publicKey == "" {
		taken.Script = setup.SmartOSScript
		taken.Env, err = o.SmartOSEnv(b)
		return taken, err
	}
	key, err := setup.ParsePublicKey(publicKey)
	if err != nil {
		return taken, err
	}
	if o.Bundle, err = setup.Seal(key, b); err != nil {
		return taken, err
	}
	taken.Script = setup.Script
	taken.Env, err = o.Env()
	return taken, err
}
