"""Operations on a running driver: joining, membership changes and leadership transfer."""
