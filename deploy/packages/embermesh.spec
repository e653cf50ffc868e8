# build.sh has made the files, and rpmbuild leaves them as they are.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: embermesh
Version: %{built}
Release: 1
Summary: Serverless functions on a mesh that shares its warm containers
License: Apache-2.0
AutoReqProv: no
Recommends: python3, nodejs

%description
Installing starts nothing: run `embermesh init` on the first host, and
`embermesh join` on the others.

%install
mkdir -p "%{buildroot}"
cp -a "%{files_from}" "%{buildroot}"

%posttrans
/usr/lib/embermesh/services installed

%preun
[ "$1" != 0 ] || /usr/lib/embermesh/services removing

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :

%files
/usr/bin/embermesh
/usr/bin/embermesh-sim
/usr/lib/embermesh
/usr/lib/systemd/system/embermesh.service
/usr/share/bash-completion/completions/embermesh
/usr/share/embermesh
/usr/share/fish/vendor_completions.d/embermesh.fish
/usr/share/zsh/site-functions/_embermesh
%dir /usr/share/doc/embermesh
%license /usr/share/doc/embermesh/copyright
%doc /usr/share/doc/embermesh/*.md
%doc /usr/share/doc/embermesh/deploy
%doc /usr/share/doc/embermesh/docs
%doc /usr/share/man/man1/*
