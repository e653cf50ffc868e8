# A secured mesh of three nodes on one host, each in a container of its own; actions run on the host's Docker engine.
#
#   deploy/build-image.sh && deploy/compose/up.sh      (the packages have deploy/ as /usr/share/embermesh/)
#
# Data folders are mounted at their host paths, because the host's Docker mounts the actions' socket folders from there.
# /run/embermesh holds the locks that guard node ids and the creation of shared Docker resources.
# The agents use the host's network, because Docker blocks traffic between bridges and so to `blackbox` containers.
# They listen on loopback, which neither other hosts nor actions can reach.
#
# At the first start n1 makes the mesh and writes a token for two nodes to the volume `invite`. Later starts need no token.
version: "2.4"

x-agent: &agent
  image: "${EMBERMESH_IMAGE:-embermesh:latest}"
  init: false
  network_mode: host
  stop_grace_period: 90s
  # `on-failure` would not restart the agents after a reboot.
  restart: unless-stopped

services:
  n1:
    <<: *agent
    command: >
      init --foreground --token-file /invite/token --uses 2
      --node-id n1 --cluster ${EMBERMESH_CLUSTER:-compose} --data-dir ${EMBERMESH_DATA}/n1 --engine docker
      --mesh 127.0.0.1:${EMBERMESH_MESH1:-7411} --api 127.0.0.1:${EMBERMESH_PORT1:-3233}
      --memory ${EMBERMESH_MEMORY:-2GiB}
    volumes:
      - invite:/invite
      - /var/run/docker.sock:/var/run/docker.sock
      - /run/embermesh:/run/embermesh
      - ${EMBERMESH_DATA}/n1:${EMBERMESH_DATA}/n1
  n2:
    <<: *agent
    command: >
      join 127.0.0.1:${EMBERMESH_MESH1:-7411} --foreground --token-file /invite/token --wait 2m
      --node-id n2 --cluster ${EMBERMESH_CLUSTER:-compose} --data-dir ${EMBERMESH_DATA}/n2 --engine docker
      --mesh 127.0.0.1:${EMBERMESH_MESH2:-7412} --api 127.0.0.1:${EMBERMESH_PORT2:-3234}
      --memory ${EMBERMESH_MEMORY:-2GiB}
    volumes:
      - invite:/invite
      - /var/run/docker.sock:/var/run/docker.sock
      - /run/embermesh:/run/embermesh
      - ${EMBERMESH_DATA}/n2:${EMBERMESH_DATA}/n2
  n3:
    <<: *agent
    command: >
      join 127.0.0.1:${EMBERMESH_MESH1:-7411} --foreground --token-file /invite/token --wait 2m
      --node-id n3 --cluster ${EMBERMESH_CLUSTER:-compose} --data-dir ${EMBERMESH_DATA}/n3 --engine docker
      --mesh 127.0.0.1:${EMBERMESH_MESH3:-7413} --api 127.0.0.1:${EMBERMESH_PORT3:-3235}
      --memory ${EMBERMESH_MEMORY:-2GiB}
    volumes:
      - invite:/invite
      - /var/run/docker.sock:/var/run/docker.sock
      - /run/embermesh:/run/embermesh
      - ${EMBERMESH_DATA}/n3:${EMBERMESH_DATA}/n3

volumes:
  invite:
