# nginx with virtual hosts. Debian's default site stays on disk, but is not loaded.
place: {each_node: true, where: {role: web}}
on_drain: stop
confirm: 2m # restores the old files if nginx refuses the new ones
vars:
  # A site has a name, and may have:
  #   hosts     its host names (default: the name)
  #   port      default: the variable port
  #   redirect  a URL to which every request is redirected, with its path
  #   proxy     a URL to which every request is passed
  #   enabled   false leaves the site out
  # Without redirect and proxy, it serves the files in /var/www/NAME.
  # The first site on a port also answers for unknown host names.
  sites: []
  port: 80
  workers: auto
  headers: {} # added to every response, by name
resources:
- package: {name: nginx}

- directory: {path: "/var/www/{{ item.name }}"}
  loop: sites
  when: [item.enabled | default(true), item.redirect is not defined, item.proxy is not defined]
  after: ["package:nginx"]

- file: {path: "/etc/nginx/sites-available/{{ item.name }}.conf", template_source: site.conf.j2}
  loop: sites
  when: item.enabled | default(true)
  after: ["package:nginx"]

# This file includes each site by name, so that nginx loads no site that is not declared.
- file:
    path: /etc/nginx/nginx.conf
    template_source: nginx.conf.j2
    validate: [nginx, -t, -c, "%s"]
  after: ["package:nginx", "file:/etc/nginx/sites-available/*"]
  adopt: true # the package installs this file
  resolve: take

- service: {name: nginx, reload_on: ["file:/etc/nginx/nginx.conf", "file:/etc/nginx/sites-available/*"]}
  adopt: true # it may be running already
  resolve: take
