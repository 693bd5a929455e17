# Administrators log in with keys and use sudo. Nobody logs in with a password or as root.
#
# muster refuses this file until you replace the placeholder with a real public key.
confirm: 2m
resources:
  - package: {name: openssh-server}
  - package: {name: sudo}

  - group: {name: admins}
  - user:
      name: alice
      groups: [admins]
      shell: /bin/bash
      ssh_keys: # the complete list; delete a line to revoke that key
        - REPLACE-WITH-YOUR-PUBLIC-KEY
    adopt: true # an existing account would otherwise not get the key
    resolve: take

  - file:
      path: /etc/sudoers.d/admins
      content: "%admins ALL=(ALL:ALL) NOPASSWD: ALL\n" # these users have no password
      mode: "0440"
      validate: [visudo, -c, -f, "%s"]
    after: ["package:sudo"]
    adopt: true
    resolve: take

  # sshd uses the first value that it reads, so this file must sort before the others.
  # PermitRootLogin also applies to the keys of muster's boot policy.
  - file:
      path: /etc/ssh/sshd_config.d/00-hardening.conf
      content: |
        PasswordAuthentication no
        KbdInteractiveAuthentication no
        PermitRootLogin no
        X11Forwarding no
      validate: [sshd, -t, -f, "%s"]
    # Close the old ways in only once the new one exists.
    after: ["package:openssh-server", "user:alice", "file:/etc/sudoers.d/admins"]

  - service: {name: ssh, reload_on: ["file:/etc/ssh/sshd_config.d/00-hardening.conf"]}
    adopt: true # it may be running already
    resolve: take
